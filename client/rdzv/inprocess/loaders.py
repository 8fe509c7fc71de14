"""The position of a data loader in a state.

In `for batch in loader`, the loader has moved on before the step begins. To repeat the step, its state from before the
fetch is needed. No loader has a hook for this, so the object gets a subclass that reports each fetch.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

import torch
from torch.utils.data import DataLoader

from rdzv.api.samples.draws import LoaderDraws
from rdzv.compat import loader_private, patching
from rdzv.state.values import copied, has_state_dict


def is_loader(value: object) -> bool:
    """Return whether this is an object with a state from which a script takes its batches."""
    is_iterable = hasattr(value, "__iter__") or hasattr(value, "__next__")
    return is_iterable and has_state_dict(value) and not isinstance(value, torch.nn.Module | dict)


class Position:
    """`before_fetch` is called before each batch. `resumed` is called when the first iteration after `put` begins."""

    def __init__(self, loader: Any, before_fetch: Callable[[], None], resumed: Callable[[], None]) -> None:
        self.loader = loader
        self.puts = 0
        self.draws = LoaderDraws()
        self._before_fetch = before_fetch
        self._resumed = resumed
        # state_dict() of torchdata's loader begins an iteration if there is none, before the script has set its epoch.
        self._is_lazy = isinstance(loader, DataLoader)
        self._is_iterating = False
        self._resumes = False
        self._given: Any = None
        self._first: Any = None  # the content before the first batch
        with suppress(TypeError):  # the class is final, or written in C. Fetches inside of steps still work
            patching.replace_class(loader, self._subclass(getattr(loader, "_rdzv_base", type(loader))))

    def read(self) -> Any:
        """Return the content. None: the loader is as the script has made it."""
        return self.loader.state_dict() if self._is_iterating or not self._is_lazy else self._given

    def put(self, content: Any) -> None:
        loaded = self._first if content is None else content
        if loaded is not None:
            self.loader.load_state_dict(copied(loaded, torch.clone))
            self.puts += 1
        self._given, self._is_iterating, self._resumes = content, False, content is not None

    def adopt_iteration(self) -> None:
        """Count an iteration that the script has begun before this object was made."""
        self._is_iterating = loader_private.has_iterator(self.loader)

    def forget_iteration(self) -> None:
        """Ignore batches that the script has only looked at before its training."""
        self._is_iterating = False

    def begin(self) -> None:
        """Prepare for an iteration."""
        if self._resumes:
            self._resumes = False
            if self._is_lazy:
                # The interrupted iteration has drawn its seed already.
                with torch.random.fork_rng(devices=[]), self.draws.watch(self.loader):
                    self.loader.state_dict()
            self._resumed()

    def fetch(self) -> None:
        """Prepare for a batch."""
        self._is_iterating = True
        if self._first is None and self._is_lazy:
            self._first = copied(self.read(), torch.clone)
        self._before_fetch()

    def _subclass(self, base: Any) -> type:
        def next_batch(loader: Any) -> Any:
            if loader is self.loader:
                self.begin()
                self.fetch()
            return base.__next__(loader)

        def batches(loader: Any) -> Iterator[Any]:
            return _Batches(self, base.__iter__) if loader is self.loader else base.__iter__(loader)

        def reduce(loader: Any, protocol: int) -> Any:
            """Copies, like those for loader processes, have the script's own class."""
            subclass = type(loader)
            patching.replace_class(loader, base)
            try:
                make, arguments, *rest = loader.__reduce_ex__(protocol)
                if make.__name__ == "__newobj__":  # pickle would compare the two classes
                    return _new, arguments, *rest
                return make, arguments, *rest
            finally:
                patching.replace_class(loader, subclass)

        hook = {"__next__": next_batch} if hasattr(base, "__next__") else {"__iter__": batches}
        names = {"__slots__": (), "__module__": base.__module__, "__reduce_ex__": reduce, "_rdzv_base": base}
        return type(base)(base.__name__, (base,), {**names, **hook})  # type: ignore[no-any-return]


def _new(kind: Any, *arguments: Any) -> Any:
    return kind.__new__(kind, *arguments)


class _Batches:
    """An iterator of a loader. It follows `Position.put`, so a script may keep it for all rounds."""

    def __init__(self, position: Position, iterate: Callable[[Any], Iterator[Any]]) -> None:
        self._position = position
        self._iterate = iterate
        self._begin()

    def _begin(self) -> None:
        self._position.begin()
        self._puts = self._position.puts
        with self._position.draws.watch(self._position.loader):
            self._batches: Any = self._iterate(self._position.loader)

    def __iter__(self) -> _Batches:
        return self

    def __next__(self) -> Any:
        if self._puts != self._position.puts:
            self._begin()
        self._position.fetch()
        return next(self._batches)

    def __len__(self) -> int:
        return len(self._batches)

    def __bool__(self) -> bool:
        return True

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_batches"), name)
