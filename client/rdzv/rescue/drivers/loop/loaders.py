"""Notice that a script has cut its data at its own checkpoint, before its loop."""

from __future__ import annotations

from collections.abc import Mapping
from types import FrameType
from typing import Any, TypeAlias

from torch.utils.data import DataLoader, IterableDataset

from rdzv.compat import frames
from rdzv.compat.swallowed import suppress

Outlines: TypeAlias = dict[str, list[Any]]  # the numbers of samples and of batches of each loader, by its name


def outlines(frame: FrameType, iterable: object) -> Outlines:
    """Describe the outermost iterable, the loaders among the variables of the loop's function, and those of `self`."""
    variables = dict(frames.locals_of(frame))
    members = {f"self.{name}": value for name, value in getattr(variables.get("self"), "__dict__", {}).items()}
    found: Outlines = {"": [None, len(iterable)]} if isinstance(iterable, list | tuple) else {}
    for name, value in (variables | members | {"": iterable}).items():
        if isinstance(value, DataLoader) and not isinstance(value.dataset, IterableDataset):
            with suppress(Exception):  # a data set may have any `__len__`
                found[name] = [len(value.dataset), len(value)]
    return found


def differ(saved: Mapping[str, list[Any]], present: Outlines, *, is_resized: bool) -> bool:
    """At another size, only the samples count."""
    compared = slice(1) if is_resized else slice(None)
    return any(saved[name][compared] != present[name][compared] for name in saved.keys() & present.keys())
