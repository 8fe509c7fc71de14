"""Processes that the zygote forks in advance, while workers train. Each becomes the next worker of its node.

A fork of a process with torch takes some hundredths of a second, which a round that waits for one new worker would wait
too.
"""

from __future__ import annotations

import os
import signal
import time

from ..kill_tree import send
from ..wire import Gone
from .zygote_process import NEVER, Zygote

TYPE_CHECKING = False  # as in typing, which costs milliseconds to import
if TYPE_CHECKING:
    from ..starting import StartRequest
    from ..wire import Channel


class Reserves:
    """`count`: how many to have ready. `after_s`: how long to wait with a fork after the start of a worker."""

    def __init__(self, count: int = 0, after_s: float = 0.0) -> None:
        self._count = self._least = count
        self._after_s = after_s
        self._ready: list[Zygote] = []
        self._taken: dict[int, Zygote] = {}  # by the descriptor for the worker's pid
        self.due_at = NEVER  # when to fork those that are missing

    def plan(self) -> None:
        """Fork what is missing in a while, because a worker has just started."""
        if len(self._ready) < self._count:
            self.due_at = time.monotonic() + self._after_s

    def fork(self, zygote: Zygote | None) -> None:
        """Let the zygote fork what is missing. None: it cannot now; the next worker plans it again."""
        self.due_at = NEVER
        try:
            while zygote is not None and len(self._ready) < self._count:
                self._ready.append(zygote.fork_reserve())
                if len(self._ready) <= self._least:  # the others save their memory until a restart begins
                    self._ready[-1].rehearse()
        except OSError:  # the zygote's end is noticed elsewhere
            return

    def take(self, order: StartRequest, log: list[int]) -> int | None:
        """Make a reserve become this worker. Return a descriptor as `Zygote.fork` does; None: there is no reserve."""
        while self._ready:
            reserve = self._ready.pop(0)
            try:
                start_fd = reserve.fork(order, log)
            except OSError:  # it has just died
                reserve.close()
                continue
            self._taken[start_fd] = reserve
            return start_fd
        return None

    def taken(self, start_fd: int) -> bool:
        """Forget a reserve that has become a worker, or has ended. Return whether there was one."""
        reserve = self._taken.pop(start_fd, None)
        if reserve is not None:
            reserve.close()
            self.plan()
        return reserve is not None

    def rehearse(self) -> None:
        for reserve in self._ready[self._least :]:
            reserve.rehearse()

    def renew(self, count: int = 0) -> None:
        """End those that wait, because another zygote is in use. `count`: how many it forks, if that is more."""
        self._count = max(count, self._least)
        self._end()
        self.plan()

    def stop(self) -> None:
        """End those that wait, because there is no zygote."""
        self._end()
        self._count = self._least = 0

    def _end(self) -> None:
        for reserve in self._ready:
            reserve.close()  # which makes it exit
        self._ready.clear()

    def read_pids(self) -> None:
        for reserve in self._ready:
            reserve.read_pid()

    def pids(self) -> list[int]:
        return [reserve.pid for reserve in (*self._ready, *self._taken.values())]

    def channels(self) -> list[Channel]:
        """Return the sockets that still have something to send."""
        return [reserve.channel for reserve in self._taken.values() if reserve.channel.pending]

    def flush(self) -> None:
        """Send the rest of large requests."""
        for channel in self.channels():
            try:
                channel.flush()
            except Gone:
                continue  # the descriptor for the pid ends too

    def reap(self, pid: int) -> bool:
        """Forget a waiting reserve that has died. Return whether it was one."""
        dead = [reserve for reserve in self._ready if reserve.pid == pid]
        for reserve in dead:
            os.waitpid(pid, 0)
            self._ready.remove(reserve)
            reserve.close()
        return bool(dead)

    def kill_taken(self) -> None:
        """Kill reserves that should have become workers long ago."""
        for reserve in filter(lambda reserve: reserve.pid, self._taken.values()):
            send(os.kill, reserve.pid, signal.SIGKILL)
