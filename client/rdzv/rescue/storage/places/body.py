"""Read the manifest, the attachments and the table of a shard, wherever it is."""

from __future__ import annotations

import os
import zlib
from collections.abc import Callable
from functools import cached_property
from typing import Any, TypeVar

from msgspec import DecodeError, json

from rdzv.rescue.storage.core.label import HEAD, Label
from rdzv.rescue.storage.core.manifest import FOOTER, INDEX, MAGIC, NAMES, Attached, Manifest, Names, Part
from rdzv.rescue.storage.mover_calls import CHUNK_BYTES, chunks_of
from rdzv.rescue.storage.places.folder import parse
from rdzv.rescue.storage.places.shards import Shard
from rdzv.state.errors import Refused

T = TypeVar("T")


class Body:
    """All calls raise Refused and OSError."""

    def __init__(self, label: Label, read: Callable[[int, int], bytes]) -> None:
        """`read` takes an offset and a length."""
        self.label = label
        self.read = read

    @staticmethod
    def in_file(fd: int, label: Label) -> Body:
        return Body(label, lambda at, length: os.pread(fd, length, at))

    @staticmethod
    def of(shard: Shard) -> Body:
        def read(at: int, length: int) -> bytes:
            chunks = [bytes(chunk) for chunk, _ in shard.read(chunks_of(at, at + length))]
            return b"".join(chunks)[(at - HEAD) % CHUNK_BYTES :][:length]

        return Body(shard.label, read)

    @cached_property
    def manifest(self) -> Manifest | None:
        """None: the shard has none, and so no attachments."""
        at = self.label.table_at - FOOTER.size
        footer = self.read(at, FOOTER.size) if at >= HEAD else b""
        if len(footer) < FOOTER.size or not footer.endswith(MAGIC):
            return None
        length, checksum, _ = FOOTER.unpack(footer)
        return self._decoded(self._checked("manifest", Attached(at - length, length, checksum)), Manifest)

    def attachment(self, name: str) -> bytes | None:
        """Return None if the manifest does not list it."""
        attached = None if self.manifest is None else self.manifest.attachments.get(name)
        return None if attached is None else self._checked(f"attachment {name}", attached)

    def index(self) -> dict[str, Any]:
        content = self.attachment(INDEX)
        return {} if content is None else parse(content) | {"has_shards": True}

    def names(self) -> Names:
        return self._decoded(self.attachment(NAMES) or b"{}", Names)

    def table(self) -> list[Part]:
        return self._decoded(self.read(self.label.table_at, self.label.small_at - self.label.table_at), list[Part])

    def _checked(self, what: str, attached: Attached) -> bytes:
        if HEAD <= attached.at <= attached.at + attached.length <= self.label.table_at:
            content = self.read(attached.at, attached.length)
            if zlib.crc32(content) == attached.checksum:
                return content
        raise Refused(f"the shard of rank {self.label.ranks[0]} has lost its {what}")

    def _decoded(self, text: bytes, kind: type[T]) -> T:
        try:
            return json.decode(text, type=kind)
        except (DecodeError, ValueError):
            raise Refused(f"the shard of rank {self.label.ranks[0]} is damaged") from None
