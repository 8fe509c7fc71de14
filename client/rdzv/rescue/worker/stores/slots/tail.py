"""Write all that follows the tensors of a shard; see rdzv.rescue.storage.core.manifest."""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import replace
from typing import NamedTuple

from msgspec import structs

from rdzv.rescue.storage.core import manifest
from rdzv.rescue.storage.core.label import Label
from rdzv.rescue.storage.core.manifest import Attached, Manifest
from rdzv.rescue.worker.files.attachments import Content


class Tail(NamedTuple):
    small: bytes
    manifest: Manifest | None = None  # without the places of the attachments
    attachments: Mapping[str, Content] = {}


class TailWriter:
    """Fills one slot, and skips the bytes that its last copy has left there."""

    def __init__(self, fd: int, table: bytes) -> None:
        self._table = table
        self._table_at = 0
        self._fd = fd
        self._held: dict[int, Content] = {}  # by offset

    def write(self, label: Label, at: int, tail: Tail) -> Label:
        """Return the label with its offsets. `at`: the end of the tensors. Raises OSError."""
        held = self._held
        self._held = {}
        last_table_at = self._table_at
        self._table_at = 0
        places = {}
        for name, content in tail.attachments.items():
            kept = held[at].length if at in held and held[at].buffer is content.buffer else 0
            self._put(content.since(kept), at + kept)
            self._held[at] = content
            places[name] = Attached(at, content.length, content.checksum)
            at += _with_room_to_grow(content.length)
        described = (
            b"" if tail.manifest is None else manifest.encode(structs.replace(tail.manifest, attachments=places))
        )
        table_at = at + _with_room_to_grow(len(described))
        small_at = table_at + len(self._table)
        self._put(described, table_at - len(described))
        if table_at != last_table_at:
            self._put(self._table, table_at)
        self._table_at = table_at
        self._put(tail.small, small_at)
        return replace(label, table_at=table_at, small_at=small_at, end=small_at + len(tail.small))

    def _put(self, data: bytes, at: int) -> None:
        rest = memoryview(data)
        while rest:
            rest = rest[os.pwrite(self._fd, rest, at + len(data) - len(rest)) :]


def _with_room_to_grow(length: int) -> int:
    """Add up to a quarter, so that the later parts seldom move."""
    unit = 1 << max(6, length.bit_length() - 3)
    return (length // unit + 1) * unit
