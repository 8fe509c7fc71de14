"""The body of a shard as chunks with checksums, wherever it is."""

from __future__ import annotations

import mmap
import os
from collections.abc import Callable, Iterator
from typing import Annotated, Protocol, TypeAlias

import xxhash
from msgspec import Meta

from rdzv.rescue.storage.core.label import HEAD, Label
from rdzv.rescue.storage.mover_calls import CHUNK_BYTES, chunks_of, keyed
from rdzv.rescue.storage.places.slots import Slot, chunk_buffer
from rdzv.state.errors import Refused

BYTES_MAX = 1 << 42
CHECKED_CHUNKS = 16  # between two reads of a slot's label, so that the transfer of a freed slot soon ends
SLOT_IS_GONE = "its slot has been overwritten or freed"

Count: TypeAlias = Annotated[int, Meta(ge=0)]
Chunk: TypeAlias = bytes | memoryview


class Shard(Protocol):
    label: Label

    def read(self, chunks: range) -> Iterator[tuple[Chunk, int]]:
        """Yield these chunks with their checksums. Each is valid until the next one. Raises Refused and OSError."""


def checksum_of(data: Chunk) -> int:
    return xxhash.xxh3_64_intdigest(data)


def require_valid(shard: Label) -> None:
    """Raises Refused if no worker could have made this label."""
    has_offsets = HEAD <= shard.table_at <= shard.small_at < shard.end <= BYTES_MAX
    has_ranks = bool(shard.ranks) and all(0 <= rank < shard.world_size for rank in shard.ranks)
    if not has_offsets or not has_ranks:
        raise Refused("the label of a shard is damaged")


def is_same(one: Label, other: Label) -> bool:
    """Return whether these are labels of the same shard. Replicas may differ in their offsets."""
    return all(getattr(one, field) == getattr(other, field) for field in ("training", "name", "ranks", "world_size"))


def chunks_in(shard: Label, wanted: tuple[int, int] | None = None) -> range:
    """Return the numbers of all chunks of a shard, or of the wanted ones among them."""
    chunks = chunks_of(HEAD, shard.end)
    return chunks if wanted is None else chunks[slice(*wanted)]


def length_of(shard: Label, chunk: int) -> int:
    return min(CHUNK_BYTES, shard.end - HEAD - chunk * CHUNK_BYTES)


def write_to(fd: int, shard: Shard, wanted: tuple[int, int] | None, on_progress: Callable[[], None]) -> None:
    """Write chunks to their offsets in a file. Each is verified after its write, because a copy may change.

    Raises Refused and OSError.
    """
    os.ftruncate(fd, max(os.fstat(fd).st_size, shard.label.end))
    chunks = chunks_in(shard.label, wanted)
    for number, (chunk, checksum) in zip(chunks, shard.read(chunks), strict=True):
        on_progress()
        written = os.pwrite(fd, chunk, HEAD + number * CHUNK_BYTES)
        if written != length_of(shard.label, number) or checksum_of(chunk) != checksum:
            raise Refused(f"a checksum of the shard of rank {shard.label.ranks[0]} is wrong")


class InSlot:
    """A shard in a slot of this node. It is never mapped, because its worker may free the slot at any time."""

    def __init__(self, slot: Slot, label: Label) -> None:
        self.label = label
        self.slot = slot

    def read(self, chunks: range) -> Iterator[tuple[Chunk, int]]:
        """A slot loses its label before it changes. So a label that is still there vouches for all earlier reads."""
        buffer = chunk_buffer(length_of(self.label, 0))
        for number in chunks:
            chunk = buffer[: length_of(self.label, number)]
            is_whole = os.preadv(self.slot.fd, [chunk], HEAD + number * CHUNK_BYTES) == len(chunk)
            is_checked = number == chunks[-1] or number % CHECKED_CHUNKS == 0
            if not is_whole or (is_checked and not self.has_label()):
                raise Refused(SLOT_IS_GONE)
            yield chunk, checksum_of(chunk)

    def has_label(self) -> bool:
        found = self.slot.label()
        return found is not None and keyed(found) == self.label


class Copy:
    """A shard of another node, in the memory of this process or in a mapped file.

    It keeps the checksums of its sender. So a reader notices if the memory has changed, or is used for a later copy.
    """

    def __init__(self, label: Label, memory: mmap.mmap, *, is_on_disk: bool = False, offset: int = 0) -> None:
        """`offset`: that of the body in `memory`."""
        self._offset = offset
        self.is_inherited = False  # from a node that has left
        self.label = label
        self.memory = memory
        self.is_on_disk = is_on_disk  # see rdzv.rescue.storage.mover.on_disk
        self.checksums: list[int] = []  # of the chunks that have arrived
        self.is_dropped = False

    @property
    def is_whole(self) -> bool:
        return len(self.checksums) == len(chunks_in(self.label))

    def view(self, chunk: int) -> memoryview:
        """Raises Refused, so that a transfer does not keep the memory of a dropped copy."""
        if self.is_dropped:
            raise Refused("the copy has been freed")
        if self.is_on_disk and chunk % CHECKED_CHUNKS == 0:
            self.memory.madvise(mmap.MADV_DONTNEED)  # the file keeps them. Schedulers count mapped pages as memory
        return memoryview(self.memory)[self._offset + chunk * CHUNK_BYTES :][: length_of(self.label, chunk)]

    def read(self, chunks: range) -> Iterator[tuple[Chunk, int]]:
        for number in chunks:
            yield self.view(number), self.checksums[number]
