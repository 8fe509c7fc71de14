"""The times of a rank's last steps and of their copies, from which the plan gets its pace."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager

from rdzv.rescue.stores.slots.plan import LOOP_TICKETS

KEPT = 2 * LOOP_TICKETS


class StepTimes:
    """Counts the boundaries. A step is timed from one to the next, so it has the copy of the first."""

    def __init__(self) -> None:
        self.reached = 0  # the newest boundary
        self._times: dict[int, list[float]] = {}  # by boundary: when it was reached, and the seconds of its copy
        self._reading_s = 0.0

    @contextmanager
    def reading(self) -> Iterator[None]:
        """Count this block as a part of the next copy."""
        began_at = time.monotonic()
        yield
        self._reading_s += time.monotonic() - began_at

    def note_boundary(self) -> None:
        self._times.pop(self.reached - KEPT, None)
        self._times[self.reached + 1] = [time.monotonic() - self._reading_s, 0.0]
        self._reading_s = 0.0
        self.reached += 1

    def note_copy(self, boundary: int, began_at: float | None) -> None:
        """`began_at`: None if the copy has begun at the boundary. That of a loop may have waited for its ticket."""
        if (times := self._times.get(boundary)) is not None:
            times[1] = time.monotonic() - (times[0] if began_at is None else began_at)

    def before(self, boundary: int) -> tuple[float, float]:
        """Return the seconds of the step that has ended at this boundary, and of its copy. 0: unknown, or none."""
        step = self._times.get(boundary - 1)
        following = self._times.get(boundary)
        if step is None or following is None:
            return 0.0, 0.0
        return following[0] - step[0], step[1]
