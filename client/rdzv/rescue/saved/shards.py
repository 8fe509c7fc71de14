"""Read the tensors of a shard once and in order, and check them."""

from __future__ import annotations

import math
import zlib
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Protocol

from rdzv.rescue.saved.safetensors import size_of
from rdzv.rescue.storage.core.label import HEAD, Label
from rdzv.rescue.storage.core.manifest import Names, Part
from rdzv.rescue.storage.mover_calls import CHUNK_BYTES, chunks_of
from rdzv.rescue.storage.places.body import Body
from rdzv.rescue.storage.places.shards import Shard, checksum_of
from rdzv.state.errors import Refused

BLOCK_BYTES = 1 << 20  # stays in the processor's cache between its read, its checksum and its write


class Source(Protocol):
    """Has parts of tensors, each at its `Part.at`."""

    def names(self) -> Names: ...

    def table(self) -> list[Part]: ...

    def blocks(self, parts: Sequence[Part]) -> Iterator[tuple[int, memoryview]]:
        """Yield at least the bytes of these parts with their offsets, in order. Damage may show only at the end."""

    def bytes_to_read(self, parts: Sequence[Part]) -> int: ...


def bytes_of(part: Part) -> int:
    return math.prod(part.shape) * size_of(part.dtype)


class SavedShard(Source):
    def __init__(self, label: Label, read: Callable[[int, int], bytes]) -> None:
        self.label = label
        self.body = Body(label, read)

    def names(self) -> Names:
        return self.body.names()

    def table(self) -> list[Part]:
        return self.body.table()

    def damage(self) -> Refused:
        return Refused(f"the shard of rank {self.label.ranks[0]} of step {self.label.name.step} is damaged")


class FileShard(SavedShard):
    """It has one checksum, so all of it is read. It is open only during a call, because a job may have thousands."""

    def __init__(self, path: Path, label: Label) -> None:
        super().__init__(label, self._read)
        self._path = path

    def blocks(self, parts: Sequence[Part]) -> Iterator[tuple[int, memoryview]]:
        buffer = memoryview(bytearray(BLOCK_BYTES))
        checksum = 0
        with self._path.open("rb", buffering=0) as file:
            at = file.seek(HEAD)
            while count := file.readinto(buffer[: self.label.end - at]):
                checksum = zlib.crc32(buffer[:count], checksum)
                yield at, buffer[:count]
                at += count
        if checksum != self.label.checksum:
            raise self.damage()

    def bytes_to_read(self, parts: Sequence[Part]) -> int:
        return self.label.end - HEAD

    def _read(self, at: int, length: int) -> bytes:
        with self._path.open("rb") as file:
            file.seek(at)
            content = file.read(length)
        if len(content) < length:
            raise self.damage()
        return content


class BucketShard(SavedShard):
    """Each chunk has a checksum, so the moments need no download."""

    def __init__(self, stored: Shard) -> None:
        super().__init__(stored.label, self._read)
        self._stored = stored

    def blocks(self, parts: Sequence[Part]) -> Iterator[tuple[int, memoryview]]:
        return self._checked(_chunks_with(parts))

    def bytes_to_read(self, parts: Sequence[Part]) -> int:
        return len(_chunks_with(parts)) * CHUNK_BYTES

    def _read(self, at: int, length: int) -> bytes:
        content = b"".join(block for _, block in self._checked(chunks_of(at, at + length)))
        return content[(at - HEAD) % CHUNK_BYTES :][:length]

    def _checked(self, chunks: range) -> Iterator[tuple[int, memoryview]]:
        for number, (chunk, checksum) in zip(chunks, self._stored.read(chunks), strict=True):
            if checksum_of(chunk) != checksum:
                raise self.damage()
            yield HEAD + number * CHUNK_BYTES, memoryview(chunk)


def _chunks_with(parts: Sequence[Part]) -> range:
    return chunks_of(parts[0].at, parts[-1].at + bytes_of(parts[-1])) if parts else range(0)
