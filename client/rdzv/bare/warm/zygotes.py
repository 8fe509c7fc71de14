"""The spawner's side of the zygotes that fork workers: the first one, and the one that has learned their imports.

An optional module never costs the zygote. If the zygote dies during its import, or takes too long, it is restarted
without the module. Waiting workers are started by exec only if there is no zygote at all. The first zygote stays
beside the learned one, to fall back on.
"""

from __future__ import annotations

import os
import signal
import time

from ..kill_tree import send
from ..signal_state import Given
from ..starting import StartRequest, read_now
from ..wire import CHANGED, Channel, Gone
from .reserves import Reserves
from .warming import Warming
from .zygote_process import NEVER, Zygote

TYPE_CHECKING = False  # as in typing, which costs milliseconds to import
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Protocol

    from ..wire import Body

    class Owner(Protocol):
        """The spawner."""

        def post(self, body: Body) -> None:
            """Send a message to the launcher."""

        def execute(self, order: StartRequest) -> None:
            """Start a process by exec."""

        def forked(self, order: StartRequest, pid: int) -> None:
            """Add a forked process."""

        def fail(self, order: StartRequest, text: str) -> None:
            """Report that a process was not started."""


RESTARTS_MAX = 2  # of the first zygote without a worker in between, because its files have changed


class Zygotes:
    def __init__(self, owner: Owner, given: Given) -> None:
        self._owner = owner
        self._given = given
        self._plan: StartRequest | None = None  # how to start the zygote
        self._zygote: Zygote | None = None
        self._learned: Zygote | None = None
        self._warming = Warming({}, owner.post)
        self._slow_s = self._too_slow_s = 0.0
        self._restarts = self._learned_reserves = 0
        self._reported = ""  # the module that was reported as slow
        self._waiting: list[StartRequest] = []  # for the zygote to be ready, or reaped
        self._waiting_since = NEVER
        self._is_holding = False  # workers among them wait for the zygote that is learning
        self._forking: dict[int, tuple[StartRequest, Zygote]] = {}  # by the descriptor for the pid
        self._reserves = Reserves()

    # ------------------------------------------------------------------------------------------------ what they are

    def descriptors(self) -> list[int]:
        """Return the descriptors to poll."""
        return list(self._forking)

    def channels(self) -> list[Channel]:
        return [*(zygote.channel for zygote in self._all()), *self._reserves.channels()]

    def pids(self) -> list[int]:
        return [*(zygote.pid for zygote in self._all()), *self._reserves.pids()]

    def _all(self) -> list[Zygote]:
        return [zygote for zygote in (self._zygote, self._learned, self._warming.zygote) if zygote is not None]

    @property
    def _in_use(self) -> Zygote | None:
        return self._zygote if self._warming.falls_back else self._learned or self._zygote

    def has_pending_forks(self) -> bool:
        return any(order.is_worker for order, _ in self._forking.values())

    # ------------------------------------------------------------------------------------------------ orders

    def start(self, order: StartRequest) -> None:
        self._plan = order
        self._warming = Warming(order.body, self._owner.post)
        self._slow_s, self._too_slow_s = order.body["slow_s"], order.body["too_slow_s"]
        self._reserves = Reserves(order.body["reserves"], order.body["reserves_s"])
        self._learned_reserves = order.body["learned_reserves"]
        self._start_zygote(order)

    def take(self, order: StartRequest) -> None:
        """Start a process: from the zygote once it is ready, or by exec without one."""
        zygote = self._in_use if order.is_worker else self._zygote
        if zygote is None:
            self._owner.execute(order)
        elif order.is_worker and self._warming.hold_worker():
            self._is_holding = True
            self._wait(order)
        elif zygote.ready:
            self._fork(zygote, order)
        else:
            self._wait(order)

    def read_source(self, hooks: list[str]) -> None:
        self._warming.read_source(hooks)

    def fall_back(self, *, is_on: bool) -> None:
        """Do without learned modules, or use them again. Their zygote waits meanwhile."""
        self._warming.falls_back = is_on
        self._warming.change_zygote()
        self._reserves.renew(self._learned_reserves if self._learned is not None and not is_on else 0)

    def renew(self) -> None:
        """Replace all zygotes with a new one."""
        if self._zygote is not None:
            self._drop_learned(has_changed=True)
            self._restarts = 0
            self._replace_changed(self._zygote)

    def begin_stop(self, keep: set[int], *, next_round: bool) -> None:
        self._warming.workers.announce_stop(keep)
        self._warming.make_way()
        if next_round:
            self._reserves.rehearse()

    def worker_ended(self, ident: int) -> Body:
        """Return what is known of the start of a worker that was forked."""
        return self._warming.workers.close(ident)

    def withdraw(self, which: Callable[[StartRequest], bool]) -> None:
        """Cancel orders that are not started yet."""
        for order in list(filter(which, self._waiting)):
            self._waiting.remove(order)
            self._owner.fail(order, "stopped before it was started")
        for order, _ in self._forking.values():
            order.withdrawn |= which(order)

    def kill(self) -> None:
        """Kill a zygote that is stuck in a fork."""
        self._reserves.kill_taken()
        if self._in_use is not None:
            send(os.kill, self._in_use.pid, signal.SIGKILL)

    def _wait(self, order: StartRequest) -> None:
        if not self._waiting:
            self._waiting_since = time.monotonic()
        self._waiting.append(order)

    def _fork(self, zygote: Zygote, order: StartRequest) -> None:
        try:
            log = [self._warming.workers.open(order.ident, zygote.generation)] if order.is_worker else []
            start_fd = self._reserves.take(order, log) if order.is_worker else None
            self._forking[zygote.fork(order, log) if start_fd is None else start_fd] = (order, zygote)
        except Gone:
            self._wait(order)  # its death is noticed elsewhere
        except OSError as refused:
            self._owner.fail(order, f"cannot fork: {refused.strerror}")

    def _start_zygote(self, plan: StartRequest) -> None:
        order = StartRequest(plan.body, [os.dup(fd) for fd in plan.fds])
        try:
            self._zygote = Zygote.start(order, self._given)
        except OSError as refused:
            order.close()
            text = f"cannot fork: {refused.strerror}"
            self._lose({"text": text, "missing": False, "exit_code": 0, "signal": 0})

    def _lose(self, how: Body) -> None:
        """Continue without a zygote."""
        self._zygote = None
        self._reserves.stop()
        self._forget_plan()
        self._owner.post({"is": "zygote_ended", **how})
        self._take_waiting()

    def _take_waiting(self) -> None:
        waiting, self._waiting = self._waiting, []
        for order in waiting:
            self.take(order)

    def _drop_learned(self, *, has_changed: bool = False) -> None:
        """Go back to the first zygote. The learned one exits when its socket closes."""
        self._warming.begin_again(has_changed=has_changed)
        if self._learned is not None:
            self._learned.close()
            self._learned = None
            self._reserves.renew()

    def _replace_changed(self, zygote: Zygote) -> None:
        """Do without a zygote that has an old version of a module."""
        if zygote is self._in_use:
            self._drop_learned(has_changed=True)
        if zygote is self._zygote:
            zygote.close()
            self._zygote = None
            self._reserves.renew()
            if self._plan is not None and self._restarts < RESTARTS_MAX:
                self._restarts += 1
                self._start_zygote(self._plan)
            else:
                self._lose({"text": "its modules change on disk", "missing": False, "exit_code": 0, "signal": 0})

    def _forget_plan(self) -> None:
        if self._plan is not None:
            self._plan.close()
            self._plan = None

    # ------------------------------------------------------------------------------------------------ their messages

    def receive(self, readable: set[int]) -> None:
        """Process all messages that have arrived."""
        for zygote in (self._zygote, self._learned):
            if zygote is not None and zygote.channel.fileno() in readable:
                self._receive_from_zygote(zygote)
        self._warming.receive(readable)
        self._reserves.flush()

    def read_forks(self) -> None:
        """Read the results of requested forks."""
        if self._warming.zygote is not None:
            self._warming.zygote.read_pid()
        self._reserves.read_pids()
        for start_fd, (order, zygote) in list(self._forking.items()):
            text = read_now(start_fd)
            if text is None:
                continue
            os.close(start_fd)
            del self._forking[start_fd]
            was_reserve = self._reserves.taken(start_fd)
            if text.isdigit():
                self._owner.forked(order, int(text))
                if order.is_worker:
                    self._restarts = 0
                    self._reserves.plan()
                    self._warming.worker_starts(order.body["hooks"])
            elif order.withdrawn or text not in (b"", CHANGED):
                self._owner.fail(order, "stopped before it was started" if order.withdrawn else text.decode())
            else:
                self._start_otherwise(order, zygote, has_changed=text == CHANGED, was_reserve=was_reserve)

    def _start_otherwise(self, order: StartRequest, zygote: Zygote, *, has_changed: bool, was_reserve: bool) -> None:
        """Start a process that a zygote or its reserve has not forked, because it is gone or has refused."""
        self.worker_ended(order.ident)
        if has_changed:
            self._replace_changed(zygote)
        elif zygote is self._learned and not was_reserve:
            self._drop_learned()
        elif zygote is self._zygote and not was_reserve:
            self._warming.end_learning("off")
            self._owner.execute(order)
            return
        self.take(order)

    def _receive_from_zygote(self, zygote: Zygote) -> None:
        try:
            zygote.channel.flush()
            zygote.receive()
        except Gone:
            send(os.kill, zygote.pid, signal.SIGKILL)  # it may only have lost its descriptors
            return
        zygote.report_refused(self._owner.post)
        if zygote.ready:
            self._take_waiting()

    # ------------------------------------------------------------------------------------------------ deaths

    def reap(self, pid: int, how: Body) -> bool:
        """Reap a child if it is a zygote, and return whether it was."""
        if self._zygote is not None and self._zygote.pid == pid:
            os.waitpid(pid, 0)
            self._reap_zygote(self._zygote, how)
        elif self._learned is not None and self._learned.pid == pid:
            os.waitpid(pid, 0)
            self._drop_learned()
            self._take_waiting()
        elif self._warming.zygote is not None and self._warming.zygote.pid == pid:
            self._warming.ended(how)
            os.waitpid(pid, 0)
        else:
            return self._reserves.reap(pid)
        return True

    def _reap_zygote(self, zygote: Zygote, how: Body) -> None:
        how = {**zygote.reap(), **how}
        zygote.report_refused(self._owner.post)
        first, *others = zygote.modules
        if self._plan is None or zygote.ready or zygote.importing not in others:
            self._lose(how)
            return
        self._owner.post({"is": "refused", "name": zygote.importing, **how})
        others.remove(zygote.importing)
        self._plan.body["prepare"]["modules"] = [first, *others]
        self._start_zygote(self._plan)

    # ------------------------------------------------------------------------------------------------ time

    def due_at(self) -> float:
        """Return when `advance` is due."""
        holds_until = self._warming.holds_until if self._is_holding else NEVER
        return min(self._warming.due_at(self._in_use), holds_until, self._reserves.due_at, *self._slow_at())

    def _slow_at(self) -> tuple[float, float]:
        """Return when to report that workers wait for an import, and when to skip the module."""
        zygote = self._zygote
        if zygote is None or zygote.ready or not self._waiting or not zygote.importing:
            return NEVER, NEVER
        began = max(zygote.import_began, self._waiting_since)
        return (
            NEVER if self._reported == zygote.importing else began + self._slow_s,
            NEVER if zygote.importing == zygote.modules[0] or zygote.problem else began + self._too_slow_s,
        )

    def advance(self, now: float, *, is_round: bool) -> None:
        """Do what is due. `is_round`: workers run, and no stop is in progress."""
        if self._warming.is_outdated(now, self._learned or self._zygote):
            self._drop_learned()
        if not self._forking and (warm := self._warming.take_ready()) is not None:
            self._use(warm)
        if self._is_holding and not self._warming.is_ahead(now):
            self._is_holding = False
            self._take_waiting()
        self._warming.advance(now, self._in_use, is_round=is_round)
        if now >= self._reserves.due_at:
            is_spare = self._learned is not None and not self._warming.has_run
            self._reserves.fork(self._in_use if is_round or is_spare else None)
        if self._zygote is not None:
            self._look_at_slow(self._zygote, now)

    def _look_at_slow(self, zygote: Zygote, now: float) -> None:
        report_at, give_up_at = self._slow_at()
        if now >= report_at:
            self._reported = zygote.importing
            left_s = max(0.0, give_up_at - now) if give_up_at < NEVER else None
            self._owner.post({"is": "slow", "name": zygote.importing, "after_s": self._slow_s, "left_s": left_s})
        if now >= give_up_at:
            zygote.problem = {"text": f"import {zygote.importing}: not done after {self._too_slow_s:g} s"}
            self.kill()

    def _use(self, warm: Zygote) -> None:
        """Replace a zygote with a warm one. The old one exits when its socket closes."""
        if warm.generation:
            old, self._learned = self._learned, warm
        else:
            old, self._zygote = self._zygote, warm
        if old is not None:
            old.close()
        self._reserves.renew(self._learned_reserves if warm.generation else 0)
