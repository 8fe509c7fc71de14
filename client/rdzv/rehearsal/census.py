"""Sketch all values that the script's variables reach. This knows nothing of what a rescue saves."""

from __future__ import annotations

import functools
import math
import random
import sys
import zlib
from collections import UserDict, deque
from collections.abc import Iterable, Iterator
from itertools import islice
from numbers import Integral
from pathlib import PurePath
from types import FunctionType, GeneratorType, MethodType, ModuleType
from typing import Any

import torch
from torch import Tensor
from torch.utils.data import IterableDataset

from rdzv.compat import bytecode, frames, torch_private
from rdzv.compat.swallowed import suppress
from rdzv.rehearsal.records import KEYS, LENGTH
from rdzv.rehearsal.sketches import Sketch, Sketches
from rdzv.state import policy
from rdzv.state.declared_values import DeclaredValues
from rdzv.state.shards import local_of
from rdzv.state.tensors import CONSTANT, dense, is_readable
from rdzv.state.values import has_state_dict

CHUNK, NUMBERS = 1 << 20, 8  # elements that are read at once, and of a sketch
OBJECTS_MAX, ITEMS_MAX, ARRAY_MAX = 200_000, 5000, 1 << 24
DATA_OBJECTS_MAX, DATA_ITEMS_MAX, DATA_ARRAY_MAX = 5000, 128, 1 << 21  # of a data set, which is read for each batch
# Their objects describe the process, and not the training.
_MACHINERY = {"rdzv", "torch", "deepspeed", "tqdm", "logging", "threading", "queue", "multiprocessing", "wandb"}
_INTEGERS = {1: torch.uint8, 2: torch.int16, 4: torch.int32}


@functools.cache
def _factors(device: torch.device) -> Tensor:
    return (torch.randint(1 << 62, (CHUNK,), generator=torch.Generator().manual_seed(0), device="cpu") | 1).to(device)


def _of_tensor(tensor: Tensor) -> Sketch | None:
    """All is computed on the tensor's device, because a copy of a large model to the host would take minutes."""
    tensor = dense(local_of(tensor)).detach()
    if not is_readable(tensor):
        return None
    flat = (torch.view_as_real(tensor) if tensor.is_complex() else tensor).contiguous().view(-1)
    check, numbers = flat.new_zeros((), dtype=torch.int64), flat.new_zeros(NUMBERS, dtype=torch.float32)
    for chunk in flat.split(CHUNK):
        factors = _factors(flat.device)[: len(chunk)]
        check = 1_000_003 * check + (chunk.view(_INTEGERS.get(chunk.element_size(), torch.int64)) * factors).sum()
        signed = torch.nn.functional.pad(chunk.float() * ((factors & 2) - 1), (0, -len(chunk) % NUMBERS))
        numbers += signed.view(-1, NUMBERS).sum(0)
    return Sketch("float" if len(flat) == 1 else "tensor", f"{tuple(tensor.shape)} {int(check)}", (*numbers.tolist(),))


def sketch(value: Any) -> Sketch | None:
    """Return None for an object that only has other values."""
    if isinstance(value, Tensor):
        return _of_tensor(value)
    if isinstance(value, int | float):
        return Sketch("int" if type(value) is int else "float", str(value), (float(value),))
    if type(value).__name__ == "ndarray" and value.size <= ARRAY_MAX:
        return _of_tensor(torch.from_numpy(value.copy()))
    if isinstance(value, torch.Generator | random.Random):
        value = value.getstate()[1] if isinstance(value, random.Random) else value.get_state().tolist()
    if type(value) in (str, bytes) or (type(value) in (list, tuple) and CONSTANT.issuperset(map(type, value))):
        text = ascii(list(value) if type(value) is tuple else value)  # a load may turn one into the other
        return Sketch("other", str(zlib.crc32(text.encode())))
    return None


def _parts(name: str, value: Any) -> Iterator[tuple[str, object]]:
    if isinstance(value, dict | UserDict | list | tuple | deque):
        for at, (key, it) in enumerate(islice(_items(value), ITEMS_MAX)):
            is_stable = isinstance(key, str | PurePath) or (isinstance(key, Integral) and int(key) < 1 << 32)
            yield f"{name}[{key if is_stable else at!r}]", it  # other keys may be addresses
        return
    found: dict[str, object] = {}
    frame = frames.of_generator(value) if isinstance(value, GeneratorType) else None
    if frame is not None and _package(frames.globals_of(frame)) not in _MACHINERY:
        found = frames.locals_of(frame)
    elif isinstance(value, FunctionType):
        found = bytecode.closure_of(value)
        found = {} if _is_library(value.__globals__) else found | vars(value)
    elif isinstance(value, type | ModuleType):
        module = vars(sys.modules[value.__module__] if isinstance(value, type) else value)
        is_own = "__file__" in module and not _is_library(module)
        found = {key: it for key, it in vars(value).items() if is_own and not key.startswith("__")}
    elif not isinstance(value, MethodType):
        is_own = type(value).__module__.partition(".")[0] not in _MACHINERY
        if is_own or isinstance(value, torch.optim.lr_scheduler.LRScheduler):
            slots = {it: getattr(value, it, None) for it in getattr(type(value), "__slots__", ())}
            members = slots | getattr(value, "__dict__", {})
            found = {key: it for key, it in members.items() if not torch_private.has_hooks(key)}
        if isinstance(value, torch.nn.Module):
            for registry in torch_private.REGISTRIES:
                found |= {registry: None, **vars(value)[registry]}
    yield from ((f"{name}.{key}", it) for key, it in found.items())


def census(roots: Iterable[tuple[str, object]], names: dict[int, str] | None = None) -> Sketches:
    """Return sketches by their shortest paths. `names` has the ids of objects to leave out, and gets all others."""
    queue, found, names = list(roots), {}, {} if names is None else names
    for name, value in islice(queue, OBJECTS_MAX):  # the queue grows, and keeps each id taken
        if type(value) in CONSTANT or id(value) not in names:
            names[id(value)] = name
            with suppress(Exception):  # a script may have any kind of object
                if (it := sketch(value)) is not None:
                    found[name] = it
                    if type(value) is torch.nn.Parameter:  # a script may keep an average there
                        queue += ((f"{name}.{key}", part) for key, part in vars(value).items() if _is_state(key, part))
                elif len(queue) < OBJECTS_MAX:
                    queue += (part for part in _parts(name, value) if part[1] is not None)
    return found


def census_of_data(dataset: object, collator: object) -> Sketches:
    """Return the sketches of a data set and its collator. An entry has the same name however full its container is."""
    queue: list[tuple[str, Any]] = [("dataset", dataset), ("collate_fn", collator)]
    found, seen = {}, set()
    for name, value in islice(queue, DATA_OBJECTS_MAX):
        if value is None or (type(value) not in CONSTANT and id(value) in seen):
            continue
        seen.add(id(value))
        with suppress(Exception):  # a script may have any kind of object
            if (is_keyed := isinstance(value, dict | UserDict)) or isinstance(value, list | tuple | deque | set):
                found[name + (KEYS if is_keyed else LENGTH)] = Sketch("other", str(len(value)), (len(value),))
                items = () if isinstance(value, set) else _items(value)
                queue += ((f"{name}[{key!r}]", it) for key, it in islice(items, DATA_ITEMS_MAX))
            elif isinstance(value, Tensor) or type(value).__module__ == "numpy":
                # Other processes write shared memory at any time, and a forked process cannot use CUDA.
                is_own = not isinstance(value, Tensor) or (value.is_cpu and not value.is_shared())
                is_small = math.prod(value.shape) <= DATA_ARRAY_MAX
                if is_own and is_small and (it := sketch(value if value.shape else value.item())):
                    found[name] = it
            elif (it := sketch(value)) is not None:
                found[name] = it
            else:
                queue += _parts_of_data(name, value)
    return found


def _items(container: Any) -> Iterable[tuple[Any, object]]:
    return container.items() if isinstance(container, dict | UserDict) else enumerate(container)


def _parts_of_data(name: str, value: Any) -> Iterator[tuple[str, object]]:
    """No variable of the script is a root here, so this also follows classes and the global names in their code."""
    module = getattr(sys.modules.get((kind := type(value)).__module__), "__dict__", {})
    if isinstance(value, MethodType | functools.partial):
        for key in ("__self__", "func", "args", "keywords"):
            yield f"{name}.{key}", getattr(value, key, None)
    elif isinstance(value, FunctionType | type | ModuleType):
        yield from _parts(name, value)
        for it in vars(value).values() if isinstance(value, type) else [value]:
            if isinstance(it, FunctionType) and not _is_library(it.__globals__):
                yield from ((key, it.__globals__.get(key)) for key in bytecode.own_names_of(it))
    elif kind.__module__.startswith(("torch.utils.data.", "datasets.")) and _is_library(module):
        # A stream of `datasets` writes the same position in other numbers after a resume.
        yield from ((f"{name}.{key}", it) for key, it in vars(value).items() if not key.endswith("state_dict"))
    elif (
        hasattr(kind, "__getitem__")
        and has_state_dict(kind)
        and not isinstance(value, torch.nn.Module | IterableDataset)
    ):
        # It has declared all else a cache, but it may have overlooked a counter.
        own = {key: it for key, it in _parts(name, value) if type(it) in CONSTANT}
        yield from (own | {f"{name}.{key}": it for key, it in value.state_dict().items()}).items()
    elif not (hasattr(kind, "close") and _package(module) in sys.stdlib_module_names):
        yield from _parts(name, value)  # not those of an open file, which depend on all earlier reads
        yield from ((it.__name__, it) for it in kind.__mro__ if not _is_library(vars(sys.modules[it.__module__])))


def _is_state(key: str, value: object) -> bool:
    """Return whether this attribute of a weight is the script's. Frameworks keep buffers there too."""
    return type(value) is Tensor and policy.is_state_of_weight(key)


def variables() -> list[tuple[str, object]]:
    """Return the declared values, the variables of the script's running functions, and a library's trainer."""
    own: dict[str, object] = {}
    trainers: dict[str, object] = {}
    for frame in frames.stack():
        if not _is_library(module := frames.globals_of(frame)):
            own = {**module, **frames.locals_of(frame), **own}
        elif _package(module) not in _MACHINERY and "Trainer" in type(frames.locals_of(frame).get("self")).__name__:
            trainers["trainer"] = frames.locals_of(frame)["self"]
    declared = {
        key: it for state in own.values() if isinstance(state, DeclaredValues) for key, it in vars(state).items()
    }
    groups = (("state.", declared), ("", trainers | own))
    return [(prefix + key, group[key]) for prefix, group in groups for key in sorted(group) if key[0] != "_"]


def _package(module: dict[str, Any]) -> str:
    return str(module.get("__name__")).partition(".")[0]


def _is_library(module: dict[str, Any]) -> bool:
    if module is vars(sys.modules["__main__"]):
        return False
    is_known = _package(module) in {"_rdzv_bare", "__main__", *_MACHINERY, *sys.stdlib_module_names}
    return is_known or policy.is_library(module.get("__name__"))
