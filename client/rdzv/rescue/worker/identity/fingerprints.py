"""Short texts that are equal for the same training in another process. None of them runs code of the script."""

from __future__ import annotations

import argparse
import dataclasses
import hashlib
import re
import sys
from collections.abc import Callable, Iterable, Mapping
from enum import Enum
from functools import cache
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor
from torch.nn import Module
from torch.utils.data import DataLoader, Dataset

from rdzv.compat.swallowed import log_swallowed, suppress
from rdzv.state import modules, shards, tensors, values
from rdzv.state.layer_attributes import outline

SETTINGS_MAX = 200
TIME_STAMP = 1e8  # a greater number is a time, an id or a random seed
ROWS = 64  # of a data set
DEPTH = 4  # of data sets in data sets
# What belongs to a process, to a node or to the size of its job.
_OF_PROCESS = re.compile(  # a batch size is a setting, also if it is per device
    r"^(?!.*batch_?size)(.*_)?((local|global|node)_rank|world|nodes?|gpus?|devices?|workers|proc|port|pid|time|timestamp|timeout|resume"
    r"|u?u?id|run|job|stamp|date|version|restart|round|attempt)($|_)|^rank$"
)
_OF_PLACE = re.compile("dir|path|file|folder|output|log|ckpt|checkpoint|url|exp|tag|project|^name$")
_NOT_OF_LAYER = re.compile("^_|^training$|hparams|batch|accumul|cache")


def digest(value: Any) -> str:
    return hashlib.sha256(repr(value).encode()).hexdigest()[:12]


def members_of(value: Any) -> Any:
    """Return the members of a mapping, a dataclass, a named tuple or a namespace. None: it is none of these."""
    kind = type(value)
    if issubclass(kind, Mapping):
        return value
    if issubclass(kind, argparse.Namespace | SimpleNamespace):
        return vars(value)
    if dataclasses.is_dataclass(kind) and not issubclass(kind, Module):
        return {field.name: getattr(value, field.name, None) for field in dataclasses.fields(kind)}
    return value._asdict() if issubclass(kind, tuple) and hasattr(kind, "_asdict") else None


def settings_of(found: Mapping[Any, Any], prefix: str = "") -> dict[str, str]:
    """Return the numbers, flags and members of enumerations. A text may be a path or the name of a run."""
    settings: dict[str, str] = {}
    for name in list(found):
        if not isinstance(name, str) or _OF_PROCESS.search(name.lower()) or len(settings) > SETTINGS_MAX:
            continue
        value: Any = None
        with suppress(Exception):  # a configuration resolves its values when they are read, and some may be missing
            value = found[name]
        if (members := members_of(value)) is not None and prefix.count(".") < DEPTH:
            with suppress(Exception):  # it may be any mapping of the script
                settings |= settings_of(members, f"{prefix}{name}.")
        elif isinstance(value, Enum):
            settings[prefix + name] = str(value.value)
        elif _is_number(value) or (
            type(value) in (list, tuple) and 0 < len(value) <= DEPTH and all(map(_is_number, value))
        ):
            settings[prefix + name] = repr(value)
    return settings


def texts_of(found: Mapping[Any, Any], depth: int = DEPTH) -> dict[str, str]:
    """Return the texts that are no path or name by their key, such as that of an optimizer. A run's name may still be
    among them, so they count only as details."""
    texts: dict[str, str] = {}
    for name in list(found)[:SETTINGS_MAX]:
        if isinstance(name, str) and not _OF_PROCESS.search(name.lower()) and not _OF_PLACE.search(name.lower()):
            with suppress(Exception):  # as in `settings_of`
                if (members := members_of(value := found[name])) is not None and depth:
                    texts |= {f"{name}.{key}": it for key, it in texts_of(members, depth - 1).items()}
                elif type(value) is str and not value.startswith("/"):
                    texts[name] = digest(value)
    return texts


def _is_number(value: Any) -> bool:
    return type(value) in (bool, int, float) and abs(value) < TIME_STAMP


def of_seed() -> dict[str, str]:
    return {"seeds": str(seed)} if (seed := torch.initial_seed()) < TIME_STAMP else {}


@cache
def of_script() -> str:
    with suppress(OSError, AttributeError):
        return hashlib.sha256(Path(sys.modules["__main__"].__file__ or "").read_bytes()).hexdigest()[:12]
    return ""


def shapes_of(model: Module) -> list[tuple[tuple[int, ...], bool]]:
    return [(tuple(it.shape), it.requires_grad) for it in model.parameters() if not torch.nn.parameter.is_lazy(it)]


def of_layers(model: Module) -> str:
    """Return a digest of the classes of the layers and of their numbers, such as a rate of dropout."""

    def numbers(layer: Module) -> dict[str, str]:
        return settings_of({name: it for name, it in vars(layer).items() if not is_left_out(name)})

    is_left_out = cache(_NOT_OF_LAYER.search)
    return digest([(type(it).__name__, sorted(numbers(it).items())) for it in model.modules()])


def of_weights(parameters: Iterable[Tensor]) -> str:
    """Return a digest of some elements of each tensor."""
    found = map(shards.local_of, parameters)
    return digest([tensors.bytes_of(tensors.sample(it)) for it in found if tensors.is_readable(it)])


def of_first_elements(model: Module) -> str:
    """Return a digest of the first element of each sharded weight. Rank 0 has these at any size."""
    found = (shards.local_of(weight) for weight in model.parameters() if shards.is_distributed(weight))
    firsts = [
        local.detach()[(0,) * local.ndim].reshape(1) for local in found if tensors.is_readable(local) and local.numel()
    ]
    return digest(list(map(tensors.bytes_of, firsts))) if firsts else ""


def of_optimizer(optimizer: Any) -> str:
    """Return a digest of a few of its parameters."""
    return of_weights(tensors.spread(modules.optimized([optimizer])))


def of_data(data: object) -> dict[str, str]:
    """Return a digest of a data set, of a loader's, or of all that an object has. Empty: nothing is known.

    Reading a sample could change the data set. So this looks at the members that have one item for each sample, such
    as indexes, paths and labels.
    """
    try:
        found = [_outline(it, DEPTH) for it in _data_sets(data)]
    except Exception:  # noqa: BLE001  a data set may have any `__len__`
        log_swallowed()
        return {}
    return {"data": digest(found)} if found else {}


def of_samples(data: object) -> str:
    """Return a digest like that of `of_data`, but without folders. Each job may have its own copy of the files."""
    with suppress(Exception):  # as there
        return digest(re.sub(r"/[\w./-]+/", "/", repr([_outline(it, DEPTH, repr) for it in _data_sets(data)])))
    return ""


def lengths_of(data: object) -> dict[str, int]:
    """Return the samples of each data set that `of_data` finds, by its number. -1: it has no length."""
    with suppress(Exception):  # as there
        return {str(number): _length(found) for number, found in enumerate(_data_sets(data))}
    return {}


def _data_sets(data: Any) -> list[Any]:
    if isinstance(data, DataLoader):
        return [data.dataset, *([data.sampler.indices] if hasattr(data.sampler, "indices") else [])]
    members = data.values() if isinstance(data, dict) else data if isinstance(data, list | tuple) else ()
    if members and all(isinstance(it, DataLoader) for it in members):
        return [it for member in members for it in _data_sets(member)]
    if data is None or _is_data(data):
        return [] if data is None else [data]
    return [it for it in vars(data).values() if _is_data(it)]


def _is_data(value: object) -> bool:
    is_table = hasattr(type(value), "__getitem__") and not isinstance(value, str | bytes | Mapping | Module)
    return isinstance(value, Dataset) or is_table


def _length(value: Any) -> int:
    with suppress(TypeError):
        return len(value)
    return -1


def _outline(data: Any, depth: int, of_rows: Callable[[Any], object] = values.digest) -> Any:
    length, package = _length(data), type(data).__module__.partition(".")[0]
    rows = sorted({(length - 1) * at // (ROWS - 1) for at in range(ROWS)}) if length > 0 else []
    if isinstance(data, list | tuple | range) or (package in ("numpy", "torch") and not isinstance(data, Dataset)):
        return length, of_rows([outline(data[at]) for at in rows])
    if package == "pandas":
        return length, data.iloc[rows].to_csv()
    if package == "datasets" and rows:  # this format has the stored values, without the script's transform
        return length, data.with_format("arrow")[rows].to_pydict()
    members = [it for _, it in sorted(getattr(data, "__dict__", {}).items())] if depth else []
    members += [it for member in members if isinstance(member, list | tuple) and len(member) <= ROWS for it in member]
    parts = [it for it in members if isinstance(it, Dataset) or (length > 0 and _is_data(it) and _length(it) == length)]
    return length, [_outline(it, depth - 1, of_rows) for it in parts]
