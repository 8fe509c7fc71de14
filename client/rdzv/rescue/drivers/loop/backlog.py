"""How long a loop waits for boundaries that another rank has not reached.

A step is stored only if its update waits for the side thread. But a late rank may need this very update, as in a
`recv` before its forward pass. So each wait has a timeout, and a loop with frequent timeouts waits less.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable
from threading import Event

PATIENCE_S = 3.0  # for one boundary
TIMEOUTS, WINDOW_S = 3, 300.0  # this many in this time are frequent


class Backlog:
    """The boundaries that the side thread has not read. Only the training thread uses this."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._unread: deque[Event] = deque()
        self._late: Event | None = None  # it is set when the late rank arrives
        self._timeouts: deque[float] = deque(maxlen=TIMEOUTS)
        self._missed = 0  # updates in a row that went on without their boundary

    @property
    def has_frequent_timeouts(self) -> bool:
        return len(self._timeouts) == TIMEOUTS and self._clock() < self._timeouts[0] + WINDOW_S

    def add(self, is_read: Event) -> None:
        self._unread.append(is_read)

    def wait_for_ranks(self, has_met: Event) -> bool:
        """Return whether all ranks have reached the boundary of an update."""
        is_futile = self._missed >= TIMEOUTS and self.has_frequent_timeouts
        is_reached = has_met.is_set() if is_futile else self._wait(has_met)
        if is_reached:
            self._missed = 0
        else:
            self._missed += 1
            self._late = has_met
        return is_reached

    def catch_up(self) -> bool:
        """Return whether all boundaries are read. Wait for them if the late rank has arrived.

        Without this wait, short steps would stay ahead of the side thread. A long wait is spread over several steps,
        or it would look like a hang.
        """
        may_wait = self._late is not None and self._late.is_set() and not self.has_frequent_timeouts
        until = self._clock() + PATIENCE_S
        while self._unread:
            oldest = self._unread[0]
            if not (oldest.is_set() or (may_wait and self._clock() < until and self._wait(oldest))):
                return False
            self._unread.popleft()
        self._late = None
        return True

    def _wait(self, event: Event) -> bool:
        if not (is_set := event.wait(PATIENCE_S)):
            self._late = event
            self._timeouts.append(self._clock())
        return is_set
