"""Divide a copy into chunks. A GPU's copy engine ignores priorities and stays with a stream that has more to copy, so
an `.item()` of the script would wait for a whole shard."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TypeAlias

from torch import Tensor

BYTES_MAX = 32 << 20  # about a millisecond over PCIe
GPU_CHUNKS_MIN = 32

Chunk: TypeAlias = tuple[list[Tensor], list[Tensor]]  # targets and sources of one type


def of(pairs: Iterable[tuple[Tensor, Tensor]], limit: int) -> Iterator[Chunk]:
    """Yield chunks of at most `limit` bytes. Each pair is a contiguous target and its source."""
    chunk: Chunk = [], []
    size = 0
    for target, source in (piece for pair in pairs for piece in _pieces(*pair, limit)):
        if size and size + target.nbytes > limit:
            yield chunk
            chunk, size = ([], []), 0
        chunk[0].append(target)
        chunk[1].append(source)
        size += target.nbytes
    if size:
        yield chunk


def within_pins(target: Tensor, source: Tensor, pin_bytes: int) -> Iterator[tuple[Tensor, Tensor]]:
    """Split a pair at the borders of a slot's pinned pieces, because CUDA refuses a copy across one."""
    if target.nbytes <= _bytes_to_border(target, pin_bytes):
        yield target, source
        return
    if source.is_contiguous():
        target = target.view(-1)
        source = source.view(-1)
    while len(target):
        rows = _bytes_to_border(target, pin_bytes) * len(target) // target.nbytes
        if rows:
            yield target[:rows], source[:rows]
        else:
            yield from within_pins(target[0], source[0], pin_bytes)
        target = target[max(1, rows) :]
        source = source[max(1, rows) :]


def _bytes_to_border(target: Tensor, pin_bytes: int) -> int:
    return pin_bytes - int(target.storage_offset() * target.itemsize) % pin_bytes


def _pieces(target: Tensor, source: Tensor, limit: int) -> Iterator[tuple[Tensor, Tensor]]:
    if target.nbytes <= limit or not target.ndim:
        yield target, source
    elif rows := limit * len(target) // target.nbytes:
        yield from zip(target.split(rows), source.split(rows), strict=True)
    else:
        for one, other in zip(target, source, strict=True):
            yield from _pieces(one, other, limit)
