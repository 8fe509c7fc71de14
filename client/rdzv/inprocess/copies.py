"""Each worker has a copy of what belongs to every rank. So any worker that has the shared state has these too.

The workers exchange the copies before an optimizer changes parameters. While the ranks make the same steps, none counts
without the copies of all. If a script changes values after that, they are exchanged again when the next step begins. A
message has only the items that differ from those of the last merged exchange, and is not parsed before a recovery.
"""

from __future__ import annotations

import pickle
from collections.abc import Callable
from dataclasses import dataclass
from typing import TypeAlias

import torch

from rdzv.inprocess import contents, transfer
from rdzv.inprocess.channel import Channel
from rdzv.inprocess.commit import Point
from rdzv.inprocess.group import settle

Copy: TypeAlias = dict[str, bytes]  # of one rank, by item

HEADER_BYTES = 8  # the length of the rest
MIN_BYTES = 256
MERGE_BYTES = 256 << 10  # larger changes are sent once, and not again in each step


class Gather:
    """All-gathers bytes of any length in the default group. This takes one collective, unless they have grown."""

    def __init__(self, device: torch.device, check: Callable[[], None]) -> None:
        self.device = device
        self.check = check
        self._bytes = MIN_BYTES

    def __call__(self, message: bytes) -> list[bytes]:
        while True:
            row = bytearray(len(message).to_bytes(HEADER_BYTES, "little") + message[: self._bytes - HEADER_BYTES])
            row += bytes(self._bytes - len(row))
            rows = transfer.all_gather(torch.frombuffer(row, dtype=torch.uint8).to(self.device))
            settle(self.check)
            found = list(map(contents.bytes_of, rows.cpu()))
            lengths = [int.from_bytes(it[:HEADER_BYTES], "little") for it in found]
            needed = max(lengths) + HEADER_BYTES
            if needed <= self._bytes:
                return [it[HEADER_BYTES:][:length] for it, length in zip(found, lengths, strict=True)]
            self._bytes = needed // MIN_BYTES * MIN_BYTES + MIN_BYTES


@dataclass(slots=True)
class Table:
    """The copies of all ranks, from which the step after `step` finished ones can begin."""

    age: tuple[int, int]  # the number of the group, and of the exchange in it
    step: int
    base: list[Copy]
    changes: list[memoryview] | None = None

    def copies(self) -> list[Copy]:
        if self.changes is not None:
            changes = map(pickle.loads, self.changes)
            merged = ({**base, **changed} for base, changed in zip(self.base, changes, strict=True))
            self.base = [{name: item for name, item in copy.items() if item is not None} for copy in merged]
            self.changes = None
        return self.base


class Exchange:
    """The exchanges of one process group."""

    def __init__(self, number: int, rank: int, channel: Channel) -> None:
        self.number, self.rank, self.channel = number, rank, channel
        self._count = 0
        self._base: list[Copy] = [{} for _ in range(channel.size)]

    def __call__(self, point: Point, step: int, copy: Copy) -> Table | None:
        """Return the copies of all ranks. None: not all ranks have reached this point."""
        base = self._base[self.rank]
        changed: dict[str, bytes | None] = {name: item for name, item in copy.items() if base.get(name) != item}
        changed.update(dict.fromkeys(base.keys() - copy.keys()))
        if (changes := self.channel.exchange(point, step, pickle.dumps(changed, 4))) is None:
            return None
        self._count += 1
        table = Table((self.number, self._count), step, self._base, changes)
        if point is Point.BASE or max(map(len, changes)) > MERGE_BYTES:
            self._base = table.copies()
            self._base[self.rank] = copy  # the same objects, so that later comparisons take no time
        return table
