"""The times of a rank's last steps and of their copies, from which the plan gets its pace."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

from rdzv.rescue.worker.budget import meter
from rdzv.rescue.worker.stores.slots.plan import LOOP_TICKETS
from rdzv.rescue.worker.stores.slots.slowdown import CoreTimes
from rendezvousd.common.text_files import read_kernel_file

KEPT = 2 * LOOP_TICKETS


class _Instant(NamedTuple):
    boundary: int
    at: float


class StepTimes:
    """Counts the boundaries. A step is timed from one to the next, so it has the copy of the first."""

    def __init__(self) -> None:
        self.reached = 0  # the newest boundary
        self.finished = 0  # the step before that
        self._times: dict[int, list[float]] = {}  # by boundary: when it was reached, and the seconds of its copy
        self.copy_s = 0.0  # of the last copy
        self._reading_s = 0.0
        self._first_at = 0.0  # of the first step in this round
        self._newest = _Instant(0, time.monotonic())
        self._saved = self._newest  # at the vote on the last saved step
        self._spent_s = meter.present.total_s  # until then

    @property
    def healthy_s(self) -> float:
        """The time of training in this round."""
        return self._newest.at - self._first_at if self.reached else 0.0

    @property
    def spent_s(self) -> float:
        """The CPU time of the rescue since the last saved step, in all threads."""
        return max(0.0, meter.present.total_s - self._spent_s)

    @property
    def mean_step_s(self) -> float:
        """The mean time of the steps since the last saved one, or else of all."""
        newest = self._newest
        if newest.boundary == self._saved.boundary:  # this rank is ahead, and waits for the others
            return self.healthy_s / max(1, newest.boundary - 1)
        return (newest.at - self._saved.at) / (newest.boundary - self._saved.boundary)

    def note_save(self) -> None:
        self._saved = self._newest
        self._spent_s = meter.present.total_s

    @contextmanager
    def reading(self) -> Iterator[None]:
        """Count this block as a part of the next copy."""
        began_at = time.monotonic()
        yield
        self._reading_s += time.monotonic() - began_at

    def note_boundary(self, step: int) -> None:
        """Count the boundary after this step. The training thread calls this, also while another one votes."""
        self.finished = step
        self._times.pop(self.reached - KEPT, None)
        now = time.monotonic()
        self._times[self.reached + 1] = [now - self._reading_s, 0.0]
        self._first_at = self._first_at or now
        self._newest = _Instant(self.reached + 1, now)
        self._reading_s = 0.0
        self.reached += 1

    def note_copy(self, boundary: int, began_at: float | None) -> None:
        """`began_at`: None if the copy has begun at the boundary. That of a loop may have waited for its ticket."""
        if (times := self._times.get(boundary)) is not None:
            self.copy_s = times[1] = time.monotonic() - (times[0] if began_at is None else began_at)

    def before(self, boundary: int) -> tuple[float, float]:
        """Return the seconds of the step that has ended at this boundary, and of its copy. 0: unknown, or none."""
        step = self._times.get(boundary - 1)
        following = self._times.get(boundary)
        if step is None or following is None:
            return 0.0, 0.0
        return following[0] - step[0], step[1]


def core_times() -> CoreTimes:
    """Return those of the main thread since its start. They are 0 if the kernel does not count them."""
    ran_ns, waited_ns, *_ = read_kernel_file("/proc/self/schedstat").split() or ("0", "0")
    return CoreTimes(int(ran_ns) / 1e9, int(waited_ns) / 1e9)
