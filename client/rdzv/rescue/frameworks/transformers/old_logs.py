"""Encode the old entries of a Trainer's `log_history` once, so that a copied step costs no more in a long run."""

from __future__ import annotations

import gzip
import json
import zlib
from typing import Any

import torch
from torch import Tensor

from rdzv.state import tensors

BLOCK = 64  # entries. The newest block or two are not packed, because callbacks add to those


class OldLogs:
    """Compressed blocks of entries. Each call compares the last block and one other, and starts again if they have
    changed."""

    def __init__(self) -> None:
        self._checksums: list[int] = []
        self._packed: Tensor = torch.empty(0, dtype=torch.uint8, device="cpu")
        self._calls = 0

    def pack(self, history: list[Any], logged: int) -> tuple[int, Tensor | None]:
        """Return how many of the first `logged` entries are packed, and their bytes."""
        blocks, known, self._calls = max(0, logged // BLOCK - 1), self._checksums, self._calls + 1
        compared = (len(known) - 1, self._calls % len(known)) if known else ()
        if blocks < len(known) or any(zlib.crc32(_block(history, at)) != known[at] for at in compared):
            self._checksums, self._packed = [], self._packed[:0]
        if new := [_block(history, at) for at in range(len(self._checksums), blocks)]:
            content = gzip.compress(b"".join(new), compresslevel=1)
            self._packed = torch.cat([self._packed, tensors.from_bytes(content, torch.uint8, (len(content),))])
            self._checksums += map(zlib.crc32, new)
        return blocks * BLOCK, self._packed if blocks else None


def with_old_logs(state: str, packed: Tensor | None) -> str:
    """Return the JSON of a TrainerState with these entries before its own."""
    if packed is None:
        return state
    fields, blocks = json.loads(state), gzip.decompress(tensors.bytes_of(packed)).splitlines()
    fields["log_history"][:0] = [it for block in blocks for it in json.loads(block)]
    return json.dumps(fields)


def _block(history: list[Any], at: int) -> bytes:
    return json.dumps(history[at * BLOCK : (at + 1) * BLOCK], default=float).encode() + b"\n"
