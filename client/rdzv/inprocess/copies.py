"""Each worker has a copy of what belongs to every rank. So any worker that has the shared state has these too.

The workers exchange the copies when a step begins, and again before an optimizer changes parameters. A worker passes
this all-gather only with the copies of all ranks, so no step can count without them. A message has only the items that
differ from those of the last complete exchange, and it is not parsed before a recovery needs it.
"""

from __future__ import annotations

import pickle
from collections.abc import Callable
from dataclasses import dataclass
from typing import TypeAlias

import torch

from rdzv.inprocess import contents, transfer
from rdzv.inprocess.group import settle

Copy: TypeAlias = dict[str, bytes]  # of one rank, by item

HEADER_BYTES = 8  # the length of the rest
MIN_BYTES = 256
MERGE_BYTES = 256 << 10  # larger changes are sent once, and not again in each step


class Gather:
    """All-gathers bytes of any length. This takes one collective, unless they have grown since the last time."""

    def __init__(self, device: torch.device, check: Callable[[], None]) -> None:
        self.longest = 0
        self.device = device
        self.check = check
        self._bytes = MIN_BYTES

    def rows(self, message: bytes) -> torch.Tensor:
        """Return the messages of all ranks, for `unpack`."""
        while True:
            row = bytearray(len(message).to_bytes(HEADER_BYTES, "little") + message[: self._bytes - HEADER_BYTES])
            row += bytes(self._bytes - len(row))
            rows = transfer.all_gather(torch.frombuffer(row, dtype=torch.uint8).to(self.device))
            settle(self.check)
            rows = rows.cpu()
            self.longest = max(rows.view(torch.int64)[:, 0].tolist())
            needed, fits = self.longest + HEADER_BYTES, self.longest + HEADER_BYTES <= self._bytes
            if not fits or 4 * needed < self._bytes:
                self._bytes = (needed + needed // 4) // MIN_BYTES * MIN_BYTES + MIN_BYTES
            if fits:
                return rows

    def __call__(self, message: bytes) -> list[bytes]:
        return unpack(self.rows(message))


def unpack(rows: torch.Tensor) -> list[bytes]:
    found = map(contents.bytes_of, rows)
    return [row[HEADER_BYTES:][: int.from_bytes(row[:HEADER_BYTES], "little")] for row in found]


@dataclass(slots=True)
class Table:
    """The copies of all ranks, from which the step after `step` finished ones can begin."""

    age: tuple[int, int]  # the number of the group, and of the exchange in it
    step: int
    base: list[Copy]
    changes: torch.Tensor | None = None

    def copies(self) -> list[Copy]:
        if self.changes is not None:
            changes = map(pickle.loads, unpack(self.changes))
            merged = ({**base, **changed} for base, changed in zip(self.base, changes, strict=True))
            self.base = [{name: item for name, item in copy.items() if item is not None} for copy in merged]
            self.changes = None
        return self.base


class Exchange:
    """The exchanges of one process group."""

    def __init__(self, number: int, rank: int, size: int, device: torch.device, check: Callable[[], None]) -> None:
        self.number, self.rank, self.size = number, rank, size
        self._count = 0
        self._base: list[Copy] = [{} for _ in range(size)]
        self._gathers = {kind: Gather(device, check) for kind in ("base", "begin", "commit")}  # their lengths differ

    def __call__(self, kind: str, step: int, copy: Copy) -> Table:
        base, gather = self._base[self.rank], self._gathers[kind]
        changed: dict[str, bytes | None] = {name: item for name, item in copy.items() if base.get(name) != item}
        changed.update(dict.fromkeys(base.keys() - copy.keys()))
        self._count += 1
        table = Table((self.number, self._count), step, self._base, gather.rows(pickle.dumps(changed, 4)))
        if kind == "base" or gather.longest > MERGE_BYTES:
            self._base = table.copies()
            self._base[self.rank] = copy  # the same objects, so that later comparisons take no time
        return table
