"""One shard in a bucket, and the format of its manifest."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

from msgspec import DecodeError, Raw, Struct, json

from rdzv.rescue.storage.core.label import HEAD, Label
from rdzv.rescue.storage.mover_calls import CHUNK_BYTES
from rdzv.rescue.storage.places import shards
from rdzv.rescue.storage.places.bundle import BYTES_MAX, Bundle
from rdzv.rescue.storage.places.shards import Chunk, Count, checksum_of
from rdzv.rescue.storage.places.storage import Storage
from rdzv.rescue.storage.places.transfers import Window, retried
from rdzv.state.errors import Refused

VERSION = 1
MANIFEST_BYTES_MAX = 16 << 20  # enough for a shard of 800 GB
PART_BYTES = 4 << 20  # of a read; half that of an upload, because obstore's buffer is copied
DAMAGED = "it is damaged"


class Manifest(Struct, frozen=True, kw_only=True):
    shard: Label
    checksums: list[int]  # of the chunks of the body
    records: dict[str, list[int]]  # the checksums of the chunks of each. Side files make them several
    record_chunks: list[Count]  # the lengths of the chunks after the body


class _File(Struct, frozen=True, kw_only=True):
    version: int
    checksum: int = 0  # of the text of the manifest
    manifest: Raw = Raw()


def encode(manifest: Manifest) -> bytes:
    text = json.encode(manifest)
    return json.encode(_File(version=VERSION, checksum=checksum_of(text), manifest=Raw(text)))


def decode(data: bytes) -> Manifest:
    """Raises Refused."""
    try:
        file = json.decode(data, type=_File)
        if file.version != VERSION:
            raise Refused(f"it has version {file.version} of the format, and this rendezvousd reads {VERSION}")
        manifest = json.decode(file.manifest, type=Manifest)
    except (DecodeError, ValueError, RecursionError):
        raise Refused(DAMAGED) from None
    shards.require_valid(manifest.shard)
    has_all = len(manifest.checksums) == len(shards.chunks_in(manifest.shard))
    is_bounded = sum(manifest.record_chunks) <= BYTES_MAX
    if checksum_of(bytes(file.manifest)) != file.checksum or not has_all or not is_bounded:
        raise Refused(DAMAGED)
    return manifest


def folder_of(shard: Label) -> str:
    return f"{shard.training}/{shard.name}/{shard.ranks[0]}"


class Stored:
    """A `Shard` in a bucket."""

    def __init__(self, storage: Storage, manifest_name: str, window: Window) -> None:
        """Raises Refused and OSError."""
        self._storage = storage
        self._window = window
        self._name = manifest_name.removesuffix(".json") + ".shard"
        self._manifest = decode(storage.get(manifest_name, range(MANIFEST_BYTES_MAX)))
        self.label = self._manifest.shard
        if not manifest_name.startswith(f"{folder_of(self.label)}/"):
            raise Refused("it is the manifest of another shard")

    def read(self, chunks: range) -> Iterator[tuple[Chunk, int]]:
        length = PART_BYTES // CHUNK_BYTES
        parts = [chunks[first : first + length] for first in range(0, len(chunks), length)]
        for part, data in zip(parts, self._get_ahead(parts), strict=True):
            for at, number in enumerate(part):
                yield memoryview(data)[at * CHUNK_BYTES :][:CHUNK_BYTES], self._manifest.checksums[number]

    def _get_ahead(self, parts: list[range]) -> Iterator[bytes]:
        """Yield the content of each part, while the next ones are under way."""
        if len(parts) <= 1:
            yield from map(self._get, parts)
            return
        with self._window.share(2 * PART_BYTES * len(parts)) as share, ThreadPoolExecutor(share.at_once) as pool:
            under_way = deque(pool.submit(self._get, part) for part in parts[: share.at_once])
            for part in parts[share.at_once :]:
                yield under_way.popleft().result()
                under_way.append(pool.submit(self._get, part))
            while under_way:
                yield under_way.popleft().result()

    def _get(self, chunks: range) -> bytes:
        span = range(chunks.start * CHUNK_BYTES, min(chunks.stop * CHUNK_BYTES, self.label.end - HEAD))
        return retried(lambda: self._storage.get(self._name, span))

    def records(self) -> Bundle:
        """Raises Refused and OSError."""
        begin = self.label.end - HEAD
        lengths = self._manifest.record_chunks
        rest = memoryview(self._storage.get(self._name, range(begin, begin + sum(lengths))))
        chunks = {}
        for length in lengths:
            chunks[checksum_of(rest[:length])] = bytes(rest[:length])
            rest = rest[length:]
        records = self._manifest.records
        if chunks.keys() != {checksum for row in records.values() for checksum in row}:
            raise Refused("a checksum of its records is wrong")
        return {ending: b"".join(chunks[checksum] for checksum in row) for ending, row in records.items()}
