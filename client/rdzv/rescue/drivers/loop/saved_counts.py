"""Record how many items a loop has taken from its iterators at each checkpoint of the script."""

from __future__ import annotations

from rdzv.rescue.data.script_iterators import Iterators
from rdzv.rescue.identity.record import Record

SAVES_MAX = 64  # that the record has


class SavedCounts:
    """Records the positions of a loop's iterators at each `torch.save` of the script.

    A script resumes at the beginning of an iteration or an epoch. So the counts of a checkpoint are those of that
    *boundary*, which may come before or after the save.
    """

    def __init__(self, record: Record, iterators: Iterators) -> None:
        self._record, self._iterators = record, iterators
        self._boundary: tuple[int, dict[str, int]] = -1, {}  # its step, and the counts

    def at_boundary(self, step: int, *, is_epoch: bool = False) -> None:
        if is_epoch or step != self._boundary[0]:
            self._boundary = step, self._iterators.taken()
            if str(step) in self._record.fields.get("taken", ()):
                self.at_save(step)

    def at_save(self, step: int) -> None:
        known = self._record.fields.get("taken", {})
        counts = self._boundary[1] if step == self._boundary[0] else known.get(str(step)) or self._iterators.taken()
        if counts and counts != known.get(str(step)):
            self._record.update(taken=dict(list(known.items())[-SAVES_MAX:]) | {str(step): counts})
