"""Estimate how long the next round would read a source again, and name that time when it is long."""

from __future__ import annotations

import functools
import os
import time
from collections.abc import Iterable

from rdzv.bare import proc_tree
from rdzv.rescue.worker import launcher_link
from rdzv.rescue.worker.identity.record import Record
from rendezvousd.common.durations import age_text

POLL_S = 1.0  # between two readings of the helpers' clocks
LEAST_S = 2.0  # a shorter reading gets no line
TOO_LONG = (
    "after a failure, the job reads {name} again from its beginning. That now takes {reading}, which is longer than a "
    "restart, and grows with each step. {advice}"
)
FOR_LOOP = (
    "Give it state_dict() and load_state_dict(), as torchdata's StatefulDataLoader has, or pass a plain DataLoader "
    "with a sampler to rdzv.batches()"
)
FOR_TRAINER = "A data set with __len__() and __getitem__() needs no such reading"
_USER_TIME = 11  # the fields of /proc/PID/stat after the name
_SYSTEM_TIME = 12
_START_TIME = 19


class ReadingTime:
    """The time that the batches of one pass have taken.

    Processes and threads load during the steps, so the training hardly waits for them. Their CPU time counts instead.
    """

    def __init__(self) -> None:
        self.waited_s = 0.0
        self._helpers: dict[int, float] = {}  # the CPU seconds of the present ones, by their id
        self._first: dict[int, float] = {}  # the same when each was first seen
        self._earlier_s = 0.0  # of those that have ended
        self._polled_at = 0.0

    @property
    def seconds(self) -> float:
        return max(self.waited_s, self._earlier_s + self._busiest_s())

    @property
    def is_due(self) -> bool:
        return time.monotonic() >= self._polled_at + POLL_S

    def poll(self, helpers: Iterable[int]) -> None:
        """Read the clocks of the processes and threads with these ids."""
        self._polled_at = time.monotonic()
        found = {task: _seconds_in(f"{task}/task/{task}", _USER_TIME, _SYSTEM_TIME) for task in helpers}
        if found.keys().isdisjoint(self._helpers):
            self._earlier_s += self._busiest_s()
        self._first = {task: self._first.get(task, seconds) for task, seconds in found.items()}
        self._helpers = {task: max(seconds, self._helpers.get(task, 0)) for task, seconds in found.items()}

    def _busiest_s(self) -> float:
        return max((seconds - self._first[task] for task, seconds in self._helpers.items()), default=0.0)


@functools.cache
def restart_s() -> float:
    """Return the time from the start of this worker until the first call, which its first training makes."""
    return time.clock_gettime(time.CLOCK_BOOTTIME) - _seconds_in("self", _START_TIME)


def name_if_long(times: dict[str, float], record: Record, advice: str = FOR_LOOP) -> None:
    """Print one line for the whole job, once its sources take longer than a restart. `times` has them by name."""
    seconds = sum(times.values())
    if record.is_kept and seconds > max(LEAST_S, restart_s()) and not record.fields.get("has_named_reading"):
        record.update(has_named_reading=True)
        name = max(times, key=times.__getitem__)
        launcher_link.log_on_rank_0(TOO_LONG.format(name=name, reading=age_text(seconds), advice=advice))


def announce(seconds: float, record: Record) -> None:
    """Explain the pause of a resume, unless the job has printed the line above."""
    if seconds >= LEAST_S and not record.fields.get("has_named_reading"):
        launcher_link.log_on_rank_0(f"resuming takes about {age_text(seconds)}, because the loop reads its data again")


def _seconds_in(task: str, *fields: int) -> float:
    """Return the sum of these fields of a task. 0: it has ended."""
    words = proc_tree.stat(task)
    return sum(int(words[field]) for field in fields) / os.sysconf("SC_CLK_TCK") if words else 0.0
