"""Carry a long list, deque or dictionary by its new tail. Its older items are encoded once, in *chunks*.

A dictionary counts as a sequence of keys and values. The chunks of a container that has only grown are compared in
turns. Those of any other one are compared in each step. Chunks do not keep which of their objects are shared, so a
container whose old items change inside gets none.
"""

from __future__ import annotations

import zlib
from collections import OrderedDict, deque
from collections.abc import Callable, Collection, Iterable, Iterator
from itertools import chain, compress, count, islice, repeat
from operator import is_, is_not
from typing import Any

from torch import Tensor

from rdzv.compat import torch_private
from rdzv.rescue.observer import reach
from rdzv.rescue.observer.spans import SpanIndex
from rdzv.rescue.observer.sweep import Comparison, Sweep
from rdzv.state import values
from rdzv.state.policy import CALL_WORK, CHUNK, CONSTANTS_CHUNK, SEALED, SWEPT
from rdzv.state.tensors import CONSTANT

Seal = Callable[[list[Any]], "Chunk | None"]  # None: these items must be encoded in each step
_ABSENT = object()


class Chunk:
    """Some consecutive items as data, and what shows a change inside them."""

    def __init__(
        self,
        items: list[Any],
        data: object,
        made: Collection[object],
        places: list[Any],
        names: set[str],
        *,
        memory: dict[str, Tensor],
    ) -> None:
        """`made`: the new objects in the items, with their containers in `places`. `names`: the named ones.
        `memory`: the tensors whose elements are in the data."""
        self.memory = SpanIndex({key: tensor for key, tensor in memory.items() if tensor.ndim})
        self.items, self.data, self.names, self.objects = items, _packed(data), names, len(made)
        self._identities = reach.IdentityCheck(places)
        self._tensors = [it for it in made if isinstance(it, Tensor)]
        self._arrays: list[Any] = [it for it in made if type(it).__name__ == "ndarray"]
        self._stamps = self._read_stamps()
        self.work = 3 * CALL_WORK + 2 * len(items) + self._identities.work + 8 * len(made)

    def is_unchanged(self) -> bool:
        return not self.objects or (self._identities.is_unchanged() and self._stamps == self._read_stamps())

    def _read_stamps(self) -> list[int]:
        """An array has no counter of its changes."""
        return [*map(torch_private.version, self._tensors), *(zlib.crc32(it.tobytes()) for it in self._arrays)]


class Log:
    """The chunks of one container."""

    def __init__(self, container: Any) -> None:
        self.container, self._is_dict = container, isinstance(container, dict)
        self.has_grown = False
        self.chunks: list[Chunk] = []
        self.names: set[str] = set()  # that the chunks refer to
        self.work = self.nbytes = 0  # of all chunks
        self._items: list[Any] = []  # of all chunks
        self._dropped = 0  # chunks that a deque has lost
        self._size = 0  # of a chunk, in items
        self._groups: dict[int, tuple[str, bytes]] = {}  # each CHUNK chunks as one, by their number
        self._data: list[tuple[str, bytes]] | None = None
        self._is_rewritten = self._is_mutated = False

    def split(self, seal: Seal) -> tuple[list[Any], list[tuple[str, bytes]], list[Any]]:
        """Return the items before the chunks, the chunks as data, and the items after them."""
        head = self._align(seal)
        tail = _tail_of(self.container, len(head) + len(self._items))
        tail = tail if self._is_mutated else self._seal(tail, seal)
        if self._data is None:
            self._data = list(self._grouped())
            self.nbytes = sum(len(it[1]) for it in self._data)
        return head, self._data, tail

    def has_changed(self, at: int) -> bool:
        """Compare a chunk that `split` would trust. After a change, it no longer does."""
        if at >= len(self.chunks):
            return False
        chunk, found = self.chunks[at], self.container
        if self._is_trusted() and self._has_its_ends():
            now = map(found.get, chunk.items[::2], repeat(_ABSENT)) if self._is_dict else self._slice(at)
            if not all(map(is_, now, chunk.items[1::2] if self._is_dict else chunk.items)):
                self._is_rewritten = True
                return True
        if self.has_grown and not self._is_mutated and not chunk.is_unchanged():
            self._is_mutated = True
            return True
        return False

    def _is_trusted(self) -> bool:
        """The items of a deque cannot be sliced, and an OrderedDict can move its keys."""
        return self.has_grown and not self._is_rewritten and not isinstance(self.container, deque | OrderedDict)

    def _has_its_ends(self) -> bool:
        """A dictionary adds keys only at its end, so its last old key shows whether all are in their places."""
        items, found = self._items, self.container
        if _length(found) < len(items) or not items:
            return not items
        if self._is_dict:
            return next(islice(reversed(found), len(found) - len(items) // 2, None)) is items[-2]
        return found[0] is items[0] and found[len(items) - 1] is items[-1]

    def _align(self, seal: Seal) -> list[Any]:
        """Make the chunks those of the container. Return the items that precede them."""
        head, changed = list[Any](), set[int]()
        if self.chunks and not (self._is_trusted() and self._has_its_ends()):
            head = self._drop_head(now := _tail_of(self.container, 0))
            self._keep(0, (len(now) - len(head)) // self._size)
            other = compress(count(), map(is_not, islice(now, len(head), None), self._items))
            changed = {at // self._size for at in other}
            self._is_rewritten |= bool(changed or head)
        self._is_mutated |= not self.has_grown and not all(it.is_unchanged() for it in self.chunks)
        if self._is_mutated:
            self._keep(0, 0)
            return []
        now = _tail_of(self.container, len(head)) if changed else []
        for at in sorted(changed):
            if (chunk := seal(now[at * self._size : (at + 1) * self._size])) is None:
                self._keep(0, at)
                break
            self._put(at, chunk)
        return head if self.chunks else []

    def _drop_head(self, now: list[Any]) -> list[Any]:
        """Let go of the chunks that have left at the front, whole or in part. Return the items before the others."""
        step = 1 + self._is_dict
        first = next(compress(count(0, step), map(is_, self._items[::step], repeat(now[0]))), None) if now else None
        if first is None:  # it may be among the items that preceded the chunks in the last step
            return now[: next(compress(count(0, step), map(is_, now[: self._size : step], repeat(self._items[0]))), 0)]
        self._keep(lost := -(-first // self._size), len(self.chunks))
        return now[: lost * self._size - first]

    def _seal(self, tail: list[Any], seal: Seal) -> list[Any]:
        """Return the newest items, which stay open because other names may stand for them."""
        if not self.chunks:
            last = tail[-2:]
            objects = 0 if CONSTANT.issuperset(map(type, last)) else 1 if (it := seal(last)) is None else it.objects
            self._size = 2 * max(1, CHUNK // max(2, objects)) if objects else CONSTANTS_CHUNK
        at = 0
        while len(tail) - at >= 2 * self._size and (chunk := seal(tail[at : at + self._size])) is not None:
            self._put(len(self.chunks), chunk)
            at += self._size
        return tail[at:]

    def _put(self, at: int, chunk: Chunk) -> None:
        self.work += chunk.work - sum(it.work for it in self.chunks[at : at + 1])
        self.chunks[at : at + 1], self._items[at * self._size : (at + 1) * self._size] = [chunk], chunk.items
        self.names |= chunk.names
        self._groups.pop((self._dropped + at) // CHUNK, None)
        self._data = None

    def _keep(self, start: int, end: int) -> None:
        if start or end < len(self.chunks):
            self.work -= sum(it.work for it in (*self.chunks[:start], *self.chunks[end:]))
            self.chunks, self._items = self.chunks[start:end], self._items[start * self._size : end * self._size]
            self._dropped, self._data = self._dropped + start, None

    def _grouped(self) -> Iterator[tuple[str, bytes]]:
        first, groups, self._groups = self._dropped, self._groups, {}
        for number in range(first // CHUNK, -(-(first + len(self.chunks)) // CHUNK)):
            chunks = self.chunks[max(0, number * CHUNK - first) : (number + 1) * CHUNK - first]
            if len(chunks) < CHUNK:
                yield from (it.data for it in chunks)
            else:
                self._groups[number] = groups.get(number) or _packed(([it.data for it in chunks], {}), level=0)
                yield self._groups[number]

    def _slice(self, at: int) -> Iterable[Any]:
        return list.__getitem__(self.container, slice(at * self._size, (at + 1) * self._size))


class Logs:
    """The logs of the containers that one part of a graph encodes."""

    def __init__(self, *, with_dicts: bool) -> None:
        self.kinds: Any = (list, deque, dict) if with_dicts else (list, deque)
        self.sweep = Sweep(SWEPT, is_timed=True)
        self._logs: dict[str, Log] = {}
        self._ends: dict[str, tuple[int, int]] = {}  # the length of each container, and the id of a deque's last item
        self._used: set[str] = set()
        self._planned: list[tuple[str, Log, int]] = []

    def of(self, container: Any, name: str) -> Log | None:
        """None: it is of another kind, or short enough to be encoded whole."""
        if not isinstance(container, self.kinds) or len(container) <= 2 * CHUNK:
            return None
        end = len(container), id(container[-1]) if isinstance(container, deque) else 0
        before, self._ends[name] = self._ends.get(name, end), end
        has_grown = before != end and before[0] <= end[0]
        if (log := self._logs.get(name)) is None or log.container is not container:
            if not has_grown and len(container) <= SEALED:
                return None
            log = self._logs[name] = Log(container)
        log.has_grown |= has_grown
        self._used.add(name)
        return log

    def containers(self) -> set[int]:
        """Return the ids of those that have chunks."""
        return {id(it.container) for it in self._logs.values() if it.chunks}

    def parted(self, new: dict[str, Tensor]) -> Iterator[str]:
        """Yield the keys of the tensors outside the logs that have a part of an old item. A restore makes copies."""
        if not self._logs:
            return
        stems = tuple(f"{name}{end}" for name in self._logs for end in ".[")
        outside = SpanIndex({key: tensor for key, tensor in new.items() if tensor.ndim and not key.startswith(stems)})
        for log in self._logs.values() if outside.tensors else ():
            for chunk in log.chunks:
                for item in chunk.memory.tensors.values() if chunk.memory.meets(outside) else ():
                    yield from (key for key in outside.overlapping(item) if new[key].nbytes < item.nbytes)

    def begin_capture(self, *, is_audit: bool) -> None:
        """Let go of the containers that the last capture has not met, and compare some chunks of the others."""
        self._logs, self._used = {name: it for name, it in self._logs.items() if name in self._used}, set()
        self._ends = {name: self._ends[name] for name in self._logs} if len(self._ends) > SWEPT else self._ends
        if self._planned != (found := [(name, it, len(it.chunks)) for name, it in self._logs.items() if it.chunks]):
            self._planned = found
            self.sweep.plan(_comparison(name, log) for name, log, _ in found)
        self.sweep.step(is_audit=is_audit)

    def forget(self, names: set[str]) -> None:
        """Call this when objects have lost these names."""
        self._logs = {name: it for name, it in self._logs.items() if it.names.isdisjoint(names)}


def _comparison(name: str, log: Log) -> Comparison:
    return Comparison(name, log.work, lambda at: name * log.has_changed(at), len(log.chunks))


def _packed(data: object, level: int = 1) -> tuple[str, bytes]:
    return "chunk", zlib.compress(values.encode(data), level)


def _length(container: Any) -> int:
    return len(container) * (2 if isinstance(container, dict) else 1)


def _tail_of(container: Any, start: int) -> list[Any]:
    """Return the items from this one on, in a time that does not depend on those before."""
    if isinstance(container, list):
        return list.__getitem__(container, slice(start, None))
    if isinstance(container, dict):
        pairs = list(islice(reversed(container.items()), len(container) - start // 2))
        return list(chain.from_iterable(reversed(pairs)))
    return list(islice(reversed(container), len(container) - start))[::-1]
