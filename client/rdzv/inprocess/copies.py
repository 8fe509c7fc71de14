"""Each worker has a copy of what belongs to every rank. So any worker that has the shared state has these too.

The workers exchange the copies before an optimizer changes parameters. While the ranks make the same steps, none counts
without the copies of all. If a script changes values after that, they are exchanged again when the next step begins. A
message has only the items that differ from those of the last merged exchange, and is not parsed before a recovery.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TypeAlias

from rdzv.inprocess import contents
from rdzv.inprocess.channel import Channel
from rdzv.inprocess.meeting import StepPhase
from rdzv.state.exchange import RankStates

Copy: TypeAlias = dict[str, bytes]  # of one rank, by item

MERGE_BYTES = 256 << 10  # larger changes are sent once, and not again in each step


@dataclass(slots=True)
class Table:
    """The copies of all ranks, from which the step after `step` finished ones can begin."""

    age: tuple[int, int]  # the number of the group, and of the exchange in it
    step: int
    base: list[Copy]
    changes: RankStates | None = None

    def copies(self) -> list[Copy]:
        if self.changes is not None:
            merged = ({**base, **changed} for base, changed in zip(self.base, self.changes, strict=True))
            self.base = [{name: item for name, item in copy.items() if item is not None} for copy in merged]
            self.changes = None
        return self.base


class Copies:
    """Exchanges the copies in one process group."""

    def __init__(self, number: int, rank: int, channel: Channel) -> None:
        self.number, self.rank, self.channel = number, rank, channel
        self._count = 0
        self._base: list[Copy] = [{} for _ in range(channel.size)]

    def __call__(self, point: StepPhase, step: int, copy: Copy) -> Table | None:
        """Return the copies of all ranks. None: not all ranks have reached this point."""
        base = self._base[self.rank]
        changed: dict[str, bytes | None] = {name: item for name, item in copy.items() if base.get(name) != item}
        changed.update(dict.fromkeys(base.keys() - copy.keys()))
        if (changes := self.channel.exchange(point, step, contents.encode(changed))) is None:
            return None
        self._count += 1
        table = Table((self.number, self._count), step, self._base, RankStates.of(changes))
        if point is StepPhase.BASE or max(map(len, changes)) > MERGE_BYTES:
            self._base = table.copies()
            self._base[self.rank] = copy  # the same objects, so that later comparisons take no time
        return table
