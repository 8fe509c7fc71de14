"""Decide whether the parts of all ranks are one tensor, and put them in their places."""

from __future__ import annotations

import itertools
import math
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import NamedTuple, TypeAlias

import xxhash

from rdzv.rescue.saved.safetensors import size_of
from rdzv.rescue.saved.shards import Source, bytes_of
from rdzv.rescue.storage.core.manifest import Part
from rdzv.rescue.worker.tensor_keys import OTHER
from rdzv.state.errors import Refused

Pieces: TypeAlias = list[tuple[int, memoryview]]  # each with its offset in the bytes of a whole tensor


class NeedsScript(Refused):
    """Only the framework can put this state together."""


class _Region(NamedTuple):
    name: str
    begin: tuple[int, ...]
    shape: tuple[int, ...]


class Assembly:
    """The tensors of one saved step."""

    def __init__(self, sources: Sequence[Source]) -> None:
        """The source of rank 0 is the first."""
        self.parts: dict[str, list[Part]] = {}
        self.uneven: set[str] = set()  # the untrained tensors in which ranks differ, as far as they were copied
        self._tables: list[tuple[Source, list[Part]]] = []
        for source in sources:
            self.add(source)

    def add(self, source: Source) -> None:
        table = sorted(source.table(), key=lambda part: part.at)
        self._tables.append((source, table))
        for part in table:
            self.parts.setdefault(part.name, []).append(part)

    def require_whole(self, name: str) -> None:
        """Raises NeedsScript unless the parts cut this tensor into a grid."""
        parts = self.parts[name]
        whole = parts[0].whole
        if any((part.dtype, list(part.whole)) != (parts[0].dtype, list(whole)) for part in parts):
            raise NeedsScript(f"its ranks have {name} with different shapes")
        regions = {_region_of(part) for part in parts if math.prod(part.shape)}
        is_whole = sum(math.prod(region.shape) for region in regions) == math.prod(whole)
        for axis, size in enumerate(whole) if regions else ():
            cuts = sorted({(region.begin[axis], region.begin[axis] + region.shape[axis]) for region in regions})
            is_whole &= [*(begin for begin, _ in cuts), size] == [0, *(end for _, end in cuts)]
        if not is_whole:
            raise NeedsScript(f"the parts of {name} do not cover it")

    def bytes_to_read(self, names: Collection[str]) -> int:
        return sum(source.bytes_to_read(_wanted(table, names)) for source, table in self._tables)

    def copy(self, names: Collection[str], put: Callable[[str, Pieces], None], advance: Callable[[int], None]) -> None:
        """Pass each element of these tensors to `put` once. Raises NeedsScript if ranks train other values there."""
        digests: dict[_Region, int] = {}
        for source, table in self._tables:
            parts = _wanted(table, names)
            hashes: dict[str, xxhash.xxh3_64] = defaultdict(xxhash.xxh3_64)
            places = {part.name: _Places(part) for part in parts if _region_of(part) not in digests}
            for part, content in _contents(source, parts, advance):
                if len(self.parts[part.name]) > 1:
                    hashes[part.name].update(content)
                if part.name in places:
                    put(part.name, places[part.name].of_next(content))
            for part in parts:
                digest = hashes[part.name].intdigest()
                if digests.setdefault(_region_of(part), digest) == digest:
                    continue
                if part.key != OTHER:
                    raise NeedsScript(f"its ranks differ in {part.name}")
                self.uneven.add(part.name)


class _Places:
    """Where the bytes of a part go. A part of some columns has one run of bytes in each row."""

    def __init__(self, part: Part) -> None:
        size = size_of(part.dtype)
        axes = range(len(part.whole))
        strides = [size * math.prod(part.whole[axis + 1 :]) for axis in axes]
        last_cut = max((axis for axis in axes if part.shape[axis] != part.whole[axis]), default=0)
        first = sum(begin * stride for begin, stride in zip(part.begin, strides, strict=True))
        steps = [range(0, part.shape[axis] * strides[axis], strides[axis]) for axis in range(last_cut)]
        self._starts: Iterator[int] = map(sum, itertools.product([first], *steps))
        self._run_bytes = size * math.prod(part.shape[last_cut:])
        self._at = 0
        self._left = 0  # of the present run

    def of_next(self, content: memoryview) -> Pieces:
        pieces = []
        while content:
            if not self._left:
                self._at = next(self._starts)
                self._left = self._run_bytes
            piece = content[: self._left]
            pieces.append((self._at, piece))
            content = content[len(piece) :]
            self._at += len(piece)
            self._left -= len(piece)
        return pieces


def _region_of(part: Part) -> _Region:
    return _Region(part.name, tuple(part.begin), tuple(part.shape))


def _wanted(table: Sequence[Part], names: Collection[str]) -> list[Part]:
    return [part for part in table if part.name in names and bytes_of(part)]


def _contents(source: Source, parts: list[Part], advance: Callable[[int], None]) -> Iterator[tuple[Part, memoryview]]:
    waiting = deque(parts)
    for at, block in source.blocks(parts):
        while waiting and waiting[0].at < at + len(block):
            part = waiting[0]
            end = part.at + bytes_of(part) - at
            yield part, block[max(0, part.at - at) : end]
            if end > len(block):
                break
            waiting.popleft()
        advance(len(block))
    if waiting:
        raise Refused(f"its {waiting[0].name} is cut short")
