"""One shard in a bucket, and the format of its manifest."""

from __future__ import annotations

from collections.abc import Iterator

from msgspec import DecodeError, Raw, Struct, json

from rdzv.rescue.catalogue.core.label import HEAD, Label
from rdzv.rescue.catalogue.mover_calls import CHUNK_BYTES
from rdzv.rescue.catalogue.places import shards
from rdzv.rescue.catalogue.places.bundle import ALL_BYTES_MAX, Bundle
from rdzv.rescue.catalogue.places.shards import Chunk, Count, checksum_of
from rdzv.rescue.catalogue.places.storage import PART_BYTES, Storage
from rdzv.state.errors import Refused

VERSION = 1
MANIFEST_BYTES_MAX = 16 << 20  # enough for a shard of 800 GB
DAMAGED = "it is damaged"


class Manifest(Struct, frozen=True, kw_only=True):
    shard: Label
    checksums: list[int]  # of the chunks of the body
    records: dict[str, list[int]]  # see `Bundle.index`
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
    is_bounded = sum(manifest.record_chunks) <= ALL_BYTES_MAX
    if checksum_of(bytes(file.manifest)) != file.checksum or not has_all or not is_bounded:
        raise Refused(DAMAGED)
    return manifest


def folder_of(shard: Label) -> str:
    return f"{shard.training}/{shard.name}/{shard.ranks[0]}"


class Stored:
    """A `Shard` in a bucket."""

    def __init__(self, storage: Storage, manifest_name: str) -> None:
        """Raises Refused and OSError."""
        self._storage = storage
        self._name = manifest_name.removesuffix(".json") + ".shard"
        self._manifest = decode(storage.get(manifest_name, range(MANIFEST_BYTES_MAX)))
        self.label = self._manifest.shard
        if not manifest_name.startswith(f"{folder_of(self.label)}/"):
            raise Refused("it is the manifest of another shard")

    def read(self, chunks: range) -> Iterator[tuple[Chunk, int]]:
        at_once = PART_BYTES // CHUNK_BYTES
        for first in chunks[::at_once]:
            end = min(min(first + at_once, chunks.stop) * CHUNK_BYTES, self.label.end - HEAD)
            data = memoryview(self._storage.get(self._name, range(first * CHUNK_BYTES, end)))
            for number in range(first, min(first + at_once, chunks.stop)):
                yield data[(number - first) * CHUNK_BYTES :][:CHUNK_BYTES], self._manifest.checksums[number]

    def records(self) -> Bundle:
        """Raises Refused and OSError."""
        begin = self.label.end - HEAD
        lengths = self._manifest.record_chunks
        rest = memoryview(self._storage.get(self._name, range(begin, begin + sum(lengths))))
        bundle = Bundle(self._manifest.records)
        for length in lengths:
            bundle.chunks[checksum_of(rest[:length])] = bytes(rest[:length])
            rest = rest[length:]
        if bundle.chunks.keys() != set(bundle.checksums()):
            raise Refused("a checksum of its records is wrong")
        return bundle
