"""Notice changes of items that have no nodes: those of buffers, of queues and of long containers."""

from __future__ import annotations

import array
import queue
import sys
import threading
import traceback
from collections.abc import Collection, Container, Iterator, MutableMapping
from itertools import islice
from operator import is_
from typing import Any

from rdzv.state.objects import reach
from rdzv.state.tensors import CONSTANT

BUFFERS = (bytearray, array.array)
QUEUES = (queue.Queue, queue.LifoQueue, queue.PriorityQueue)
ITEMS_MAX = 1 << 17  # of a long container, which are watched
SLOWER = 8  # a comparison of numbers, than one of identities
MEMBERS_MAX = 64  # of such an item


def members_of(value: object) -> reach.Members | None:
    return reach.Members(_Content(value), None) if type(value) in (*BUFFERS, *QUEUES) else None


def size_of(place: Any) -> int:
    """Return the work of comparing a container, in members."""
    return 1 + len(place.seen) // 256 if type(place) is _Content else len(place)


class ItemNumbers:
    """The numbers in the items of a long container, such as a count or a loss of each sample. Their other changes are
    those of a data set that keeps what it has decoded. `named`: the ids of items that have nodes."""

    def __init__(self, items: Collection[Any], named: Container[int]) -> None:
        chosen = list(islice(items, 0, None, 1 + len(items) // ITEMS_MAX))
        kinds = {it for it in set(map(type, chosen)) if it in (dict, list) or not reach.is_installed(it.__module__)}
        kinds -= {tuple, *CONSTANT}
        found = (it for it in chosen if type(it) in kinds and id(it) not in named)
        places = (it if type(it) in (dict, list) else getattr(reach.members_of(it), "place", ()) for it in found)
        self._places: list[Any] = [it for it in places if type(it) in (dict, list) and len(it) <= MEMBERS_MAX]
        self._sight, self._sizes = reach.Sight(self._places), list(map(len, self._places))
        self._numbers, self.size = self._read(), len(self._places) + self._sight.size

    def holds(self) -> bool:
        if self._sight.holds():
            return True
        self.size = SLOWER * (len(self._places) + self._sight.size)
        return self._numbers == self._read()

    def _read(self) -> list[float]:
        """An integer under a new key is a length or a label."""
        return [
            it
            for place, size in zip(self._places, self._sizes, strict=True)
            for at, it in enumerate(place.values() if type(place) is dict else place)
            if type(it) is float or (type(it) in (int, bool) and (at < size or type(place) is list))
        ]


class _Content(MutableMapping[str, Any]):
    """A buffer or a queue, whose only member is a copy of its items. That stays the same object until they change."""

    def __init__(self, owner: Any) -> None:
        self._owner, self._is_shared = owner, False
        self.seen: Any = bytes(owner) if type(owner) in BUFFERS else tuple(owner.queue)

    def __getitem__(self, _: str) -> Any:
        if type(self._owner) in BUFFERS:
            self.seen = self.seen if (now := bytes(self._owner)) == self.seen else now
        elif not self._is_shared:
            items = tuple(self._owner.queue)
            if len(items) != len(self.seen) or not all(map(is_, items, self.seen)):
                self._is_shared = _may_serve_thread(self._owner)
                self.seen = self.seen if self._is_shared else items
        return self.seen

    def __setitem__(self, _: str, content: Any) -> None:
        owner, self.seen = self._owner, content
        if type(owner) in BUFFERS:
            owner[:] = content if type(owner) is bytearray else array.array(owner.typecode, content)
        elif not _may_serve_thread(owner):
            owner.queue.clear()
            owner.queue.extend(content)
            owner.unfinished_tasks = len(content)

    def __delitem__(self, name: str) -> None:
        raise KeyError(name)

    def __iter__(self) -> Iterator[str]:
        yield "content"

    def __len__(self) -> int:
        return 1


def _may_serve_thread(found: Any) -> bool:
    """Return whether a queue may belong to the process: a thread waits for it, or the script has one of its own."""
    others = (it for at, it in sys._current_frames().items() if at != threading.get_ident())
    names = (frame.f_globals.get("__name__") for it in others for frame, _ in traceback.walk_stack(it))
    return bool(found.not_empty._waiters or found.not_full._waiters) or not all(map(reach.is_installed, names))
