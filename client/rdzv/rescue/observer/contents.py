"""Show the content of a buffer, a queue or a table as its only member, so that a node can carry it."""

from __future__ import annotations

import array
import queue
import threading
from abc import abstractmethod
from collections.abc import Container, Iterator, MutableMapping
from operator import is_
from typing import Any

from rdzv.compat import frames, library_private
from rdzv.rescue.observer import allowance, codec, decoding, reach, tables
from rdzv.rescue.observer.digests import Digest, work_in
from rdzv.rescue.observer.sweep import Readings
from rdzv.state import policy, values

BUFFERS = (bytearray, array.array)
QUEUES = (queue.Queue, queue.LifoQueue, queue.PriorityQueue)


def members_of(value: object) -> reach.Members | None:
    if issubclass(type(value), SweptContent):
        return reach.Members(value, None)
    if tables.is_table(value):
        return reach.Members(TableContent(value), None)
    return reach.Members(_Content(value), None) if type(value) in (*BUFFERS, *QUEUES) else None


def size_of(place: Any) -> int:
    """Return the work of comparing a container, in members."""
    return 1 + len(place.seen) // 256 if type(place) is _Content else len(place)


def serves_thread(place: object) -> bool:
    """Return whether this is the content of a queue that belongs to its process."""
    return type(place) is _Content and place.is_shared


class _OneMember(MutableMapping[str, Any]):
    def __delitem__(self, name: str) -> None:
        raise KeyError(name)

    def __iter__(self) -> Iterator[str]:
        yield "content"

    def __len__(self) -> int:
        return 1


class SweptContent(MutableMapping[Any, Any]):
    """Stands for data whose comparison may cost too much for each step. Its members show what that has found."""

    _readings = Readings(0)

    @property
    @abstractmethod
    def work(self) -> int:
        """Of `has_changed`; see digests.py."""

    @abstractmethod
    def begin(self, named: Container[int]) -> None:
        """Take the data as it is now for unchanged. `named`: the ids of the objects that have their own nodes."""

    @property
    def slices(self) -> int:
        """Of `has_changed`; see `Comparison`."""
        return 1

    @abstractmethod
    def has_changed(self, at: int = 0) -> bool:
        """Compare this slice of the data, and bring the members up to date."""

    def looks_unchanged(self) -> bool:
        """Each step can afford this."""
        return True

    def unread(self) -> float:
        """Return the seconds of a whole comparison if a slice lacks its first reading, and otherwise 0."""
        return 0 if self._readings.are_whole else self.work * policy.WORK_S


class TableContent(_OneMember, SweptContent):
    """Watches a DataFrame or a Series.

    Its member is None until the table has changed, and has its bytes from then on.

    Slice 0 is the table without its large arrays, and the others are parts of these.
    """

    def __init__(self, owner: Any) -> None:
        self.owner = owner
        self._packed: bytes | codec.Uncarried | None = None
        self._first = self._arrays = tables.arrays_of(owner)
        self._parts: list[Any] = []
        self._work = 0

    @property
    def work(self) -> int:
        """A table that has changed once is compared in each step, whatever that costs."""
        return self._work if self._packed is None else 0

    @property
    def slices(self) -> int:
        return 1 + len(self._parts)

    def begin(self, named: Container[int] = ()) -> None:
        self._digest, self._arrays, large = Digest(), tables.arrays_of(self.owner), list[Any]()
        self._sum = self._digest.of([self.owner], large if self._packed is None else None)
        self._work = self._digest.work + sum(map(work_in, large))
        self._parts = [part for it in large for part in _parts_of(it)]
        self._readings = Readings(len(self._parts))
        self._readings.begin(self._read, allowance.share())

    def looks_unchanged(self) -> bool:
        return list(map(id, self._arrays)) == list(map(id, tables.arrays_of(self.owner)))

    def has_changed(self, at: int = 0) -> bool:
        if at:
            if at > len(self._parts) or self._readings.hold(at - 1, self._read(at - 1)):
                return False
        else:
            self._arrays = tables.arrays_of(self.owner)
            if self._digest.of([self.owner], [] if self._packed is None else None) == self._sum:
                return False
        places = {id(it): at for at, it in enumerate(self._first)}
        try:
            self._packed = values.encode((codec.detached(self.owner), [places.get(id(it)) for it in self._arrays]))
        except codec.Uncarried as what:
            self._packed = what
        self.begin()
        return True

    def _read(self, at: int) -> int:
        return self._digest.of([self._parts[at]])

    def __getitem__(self, _: str) -> Any:
        return self._packed

    def __setitem__(self, _: str, content: Any) -> None:
        if content is not None:
            table, places = decoding.unpacked(content)
            first = dict(enumerate(self._first))
            tables.overwrite(self.owner, decoding.attached(table), [first.get(at, lambda: None)() for at in places])
            self._packed = content
            self.begin()


def _parts_of(array: Any) -> list[Any]:
    """Return views of an array, each of which fits into a slice."""
    if array.flags.c_contiguous or array.flags.f_contiguous:
        array = array.ravel("K")
    array = array.swapaxes(0, array.shape.index(max(array.shape)))
    step = max(1, len(array) * policy.SLICE_WORK // max(1, work_in(array)))
    return [array[at : at + step] for at in range(0, len(array), step)]


class _Content(_OneMember):
    """A buffer or a queue, whose only member is a copy of its items. That stays the same object until they change."""

    def __init__(self, owner: Any) -> None:
        self._owner, self.is_shared = owner, False
        self.seen: Any = bytes(owner) if type(owner) in BUFFERS else tuple(owner.queue)

    def __getitem__(self, _: str) -> Any:
        if type(self._owner) in BUFFERS:
            self.seen = self.seen if (now := bytes(self._owner)) == self.seen else now
        elif not self.is_shared:
            items = tuple(self._owner.queue)
            if len(items) != len(self.seen) or not all(map(is_, items, self.seen)):
                self.is_shared = _may_serve_thread(self._owner)
                self.seen = self.seen if self.is_shared else items
        return self.seen

    def __setitem__(self, _: str, content: Any) -> None:
        owner, self.seen = self._owner, content
        if type(owner) in BUFFERS:
            owner[:] = content if type(owner) is bytearray else array.array(owner.typecode, content)
        elif not _may_serve_thread(owner):
            owner.queue.clear()
            owner.queue.extend(content)
            owner.unfinished_tasks = len(content)


def _may_serve_thread(found: Any) -> bool:
    """Return whether a queue may belong to the process: a thread waits for it, or the script has one of its own."""
    others = (it for at, it in frames.of_threads().items() if at != threading.get_ident())
    names = (frames.module_of(frame) for it in others for frame in frames.stack(it))
    return library_private.has_waiters(found) or not all(map(policy.is_library, names))
