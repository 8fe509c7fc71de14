"""Notice that a script has cut its data at its own checkpoint, before its loop."""

from __future__ import annotations

from collections.abc import Mapping
from types import FrameType
from typing import Any, TypeAlias

from torch.utils import data
from torch.utils.data import DataLoader, IterableDataset

from rdzv.compat import frames
from rdzv.compat.swallowed import suppress

Outlines: TypeAlias = dict[str, list[Any]]  # the number of samples and `_batches_of` each loader, by its name

_STOCK_SAMPLERS: tuple[type, ...] = (
    list,
    tuple,
    range,
    data.DistributedSampler,
    data.RandomSampler,
    data.SequentialSampler,
    data.SubsetRandomSampler,
    data.WeightedRandomSampler,
)


def outlines(frame: FrameType, iterable: object) -> Outlines:
    """Describe the outermost iterable, the loaders among the variables of the loop's function, and those of `self`."""
    variables = frames.copy_of_locals(frame)
    with suppress(Exception):  # a proxy may raise for any attribute
        variables |= {f"self.{name}": value for name, value in getattr(variables.get("self"), "__dict__", {}).items()}
    found: Outlines = {"": [None, len(iterable)]} if isinstance(iterable, list | tuple) else {}
    for name, value in (variables | {"": iterable}).items():
        with suppress(Exception):  # also in `isinstance`, and a data set may have any `__len__`
            if isinstance(value, DataLoader) and not isinstance(value.dataset, IterableDataset):
                found[name] = [len(value.dataset), _batches_of(value)]
    return found


def _batches_of(loader: DataLoader[Any]) -> int | str:
    """Return the number of batches, or the class of a custom sampler: its `__len__` may shuffle or communicate."""
    batches: Any = loader.sampler if loader.batch_sampler is None else loader.batch_sampler
    sampler: Any = batches
    while type(sampler) is data.BatchSampler:
        sampler = sampler.sampler
    return len(batches) if type(sampler) in _STOCK_SAMPLERS else type(sampler).__name__


def differ(saved: Mapping[str, list[Any]], present: Outlines, *, is_resized: bool) -> bool:
    """At another size, only the samples count."""
    compared = slice(1) if is_resized else slice(None)
    return any(saved[name][compared] != present[name][compared] for name in saved.keys() & present.keys())
