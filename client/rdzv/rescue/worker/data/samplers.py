"""What decides the order of a DataLoader, apart from the default generators."""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import islice
from typing import Any

import torch

from rdzv.compat import loader_private
from rdzv.compat.swallowed import suppress
from rdzv.state import generators

DEPTH = 4  # of samplers in samplers
LOADERS_MAX = 16  # an endless iterable begins its loader again and again


def length_of(value: Any) -> int | None:
    with suppress(TypeError, NotImplementedError):
        return len(value)
    return None


def _parts(loader: Any) -> dict[str, Any]:
    """Return a loader with its samplers, and the wrapper of Accelerate that counts its epochs."""
    found = level = {"": loader}
    for _ in range(DEPTH):
        inner = ((path, name, it) for path, it in level.items() for name in ("sampler", "batch_sampler"))
        level = {f"{path}.{name}": part for path, name, it in inner if (part := _own(it).get(name)) is not None}
        found = found | level
    if (accelerate := sys.modules.get("accelerate.state")) is not None:
        wrapper = accelerate.GradientState().active_dataloader
        if _own(wrapper).get("base_dataloader") is loader:
            found["wrapper"] = wrapper
    return found


def _own(value: object) -> dict[str, Any]:
    return getattr(value, "__dict__", {})


def is_stock(loader: Any) -> bool:
    """Return whether `read` has all the state of its samplers."""
    kinds = (type(it) for path, it in _parts(loader).items() if path)
    return all(it in (list, range) or it.__module__.startswith(("torch.", "accelerate.")) for it in kinds)


def read(loader: Any) -> dict[str, Any]:
    """Return the generators and the epochs of a loader's parts."""
    found: dict[str, Any] = {}
    for path, part in _parts(loader).items():
        if isinstance(generator := _own(part).get("generator"), torch.Generator):
            found[f"{path} generator"] = generator.get_state()
        found |= {f"{path} {name}": it for name in ("epoch", "iteration") if type(it := _own(part).get(name)) is int}
    return found


def put(loader: Any, saved: Mapping[str, Any]) -> None:
    for path, part in _parts(loader).items():
        if isinstance(generator := _own(part).get("generator"), torch.Generator) and f"{path} generator" in saved:
            generator.set_state(saved[f"{path} generator"].clone())
        if "base_dataloader" in _own(part) and f"{path} iteration" in saved:
            part.set_epoch(saved[f"{path} iteration"])
        elif f"{path} epoch" in saved and hasattr(part, "epoch"):
            part.epoch = saved[f"{path} epoch"]


class Orders:
    """Keeps the shuffle state of the loaders of one pass.

    The results of `read` for the loaders that begin in a pass, or just before it. `saved`: of a rescue.
    """

    def __init__(self, saved: Sequence[Mapping[str, Any]] = ()) -> None:
        self._saved = saved
        self.found: list[dict[str, Any]] = []

    def begin(self, loader: Any, *, starts: bool) -> bool:
        """`starts`: this iteration starts persistent processes. Return whether it did so before the rescue too."""
        saved = self._saved[len(self.found)] if len(self.found) < len(self._saved) else {}
        put(loader, saved)
        if len(self.found) < LOADERS_MAX:
            self.found = [*self.found, read(loader) | {"starts": saved.get("starts", starts)}]
        return bool(saved.get("starts"))


class Processes:
    """The loaders with persistent processes that have started. Only their first iteration draws a seed."""

    def __init__(self) -> None:
        self.started: list[Any] = []
        self.earlier: list[Any] = []  # in the rescue, and not yet in this process

    def note_start(self, loader: Any) -> bool:
        """Return whether the processes of this loader had started before the rescue."""
        self.started = [*self.started, kind := [length_of(loader.dataset), loader.batch_size]]
        if had_started := kind in self.earlier:
            self.earlier.remove(kind)
        return had_started


def start_processes(loader: Any, begin: Callable[[], object]) -> None:
    """Start the persistent processes of a loader as if they had been running: this draws nothing and loads nothing."""
    random, own = generators.read(), read(loader)
    with loader_private.other_sampler(loader, ()), loader_private.without_first_iterator(loader):
        begin()
    with loader_private.other_sampler(loader, loader_private.index_sampler(loader)):
        generators.put(random)
        put(loader, own)


@contextmanager
def skipping(loader: Any, first: int, end: int, on_skip: Callable[[Any], object] = id) -> Iterator[Skipping]:
    """Leave these batches out of the iteration that begins in the block. `on_skip` gets the indexes before `end`."""
    sampler = Skipping(loader_private.index_sampler(loader), first, end, on_skip)
    with loader_private.other_sampler(loader, sampler):
        yield sampler
    sampler.is_active = False


class Skipping:
    """Stands for a sampler. While it is active, a new iteration leaves out the indexes from `first` to before `end`."""

    def __init__(self, sampler: Iterable[Any], first: int, end: int, on_skip: Callable[[Any], object]) -> None:
        self._on_skip = on_skip
        self._sampler, self._first, self._end = sampler, first, end
        self.is_active, self.skip_batches = True, 0  # left out of this iteration so far; the name is Accelerate's
        self._unskipped: Iterator[Any] | None = None

    def __len__(self) -> int:
        return len(self._sampler)  # type: ignore[arg-type]  # it raises TypeError as the loader would

    def __iter__(self) -> Iterator[Any]:
        self.skip_batches = getattr(self._sampler, "skip_batches", 0)
        indexes = iter(self._sampler)
        self._unskipped = indexes if self.is_active else None
        return self._rest(indexes) if self.is_active else indexes

    def skip_now(self) -> None:
        """Let the sampler draw its order. It must not get further than it was, because it may draw at its end too."""
        if self._unskipped is not None:
            self.skip_batches += (count := self._end - self._first)
            deque(map(self._on_skip, islice(self._unskipped, max(0, count))), maxlen=0)
            self._unskipped = None

    def _rest(self, indexes: Iterator[Any]) -> Iterator[Any]:
        for batch in islice(indexes, self._first):
            self._on_skip(batch)
            yield batch
        self.skip_now()
        yield from indexes
