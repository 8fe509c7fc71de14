"""The spawner's side of warm zygotes, which import in the background what the first round must not wait for.

Each is a fork of the zygote in use, and takes its place when it is ready. One that has run a module which must be left
out ends instead, and the next one does without that module.
"""

from __future__ import annotations

import os
import signal
import time

from .. import proc_tree
from ..kill_tree import send
from ..wire import Gone
from .head_start import HeadStart
from .preload.lesson import Lesson, named_task
from .worker_imports import PATIENCE, WorkerImports
from .zygote_process import NEVER, Zygote

TYPE_CHECKING = False  # as in typing, which costs milliseconds to import
if TYPE_CHECKING:
    from collections.abc import Callable

    from ..wire import Body

FAILURES_MAX = 20  # warm zygotes in a row that end before they are ready; then learning ends
IDLE_SHARE = 0.5  # of one processor since the start of the workers; then no other job needs it


class Warming:
    """`plan`: the launcher's message `zygote`; empty: there is no zygote."""

    def __init__(self, plan: Body, post: Callable[[Body], None]) -> None:
        self._plan, self._post = plan, post
        self._lesson = Lesson(plan.get("varies", ()), plan.get("vouched", ()), plan.get("worth_s", 0.0))
        self.workers = WorkerImports(self._lesson, plan.get("calm_s", 0.0), post if plan.get("reports") else id)
        self.zygote: Zygote | None = None  # it is importing
        self._task = named_task((), is_slow=False)  # of that zygote
        self._head_start = HeadStart(0.0, None, 0.0)  # of that zygote
        self._off = "" if plan.get("learns") else "off"  # why nothing is learned
        self.falls_back: bool = plan.get("falls_back", False)  # workers must not get learned modules for now
        self._named: list[str] = list(plan.get("later", ()))  # without those that were refused
        self._has_named = False  # the zygote in use has them
        self._named_at = self._source_at = NEVER  # when to import them, and the imports in the script's source
        self._hooks: list[str] = []
        self.has_run = self._has_guessed = False
        self._may_hurry: bool = plan.get("has_free_cpu", False)  # the first lesson may run beside the first workers
        self._start = 0.0, 0.0  # when the last worker has started, and the host's idle time until then
        self._rests_until = 0.0
        self._turn_at = 0.0  # the nodes of a job take turns, because they may read from one file server
        self._generation = self._failures = 0
        self._error = ""  # of the last warm zygote that has ended
        self._reported: Body = {}

    # ------------------------------------------------------------------------------------------------ events

    def read_source(self, hooks: list[str]) -> None:
        """Learn from the script's source and from the hooks that it will get, if no worker has run here."""
        self._hooks = hooks
        if not self.has_run and not self._has_guessed and self._source_at == NEVER:
            self._source_at = time.monotonic() + self._plan.get("stagger_s", 0.0)

    def worker_starts(self, hooks: list[str]) -> None:
        self.has_run, self._source_at, self._hooks = True, NEVER, hooks
        if self._may_hurry:
            self._start = time.monotonic(), proc_tree.idle_s()
        self._named_at = time.monotonic() + self._plan["later_s"]
        if self._has_guessed:  # little is left to learn, and the whole job waits for the set-up of these workers
            self._rests_until = time.monotonic() + PATIENCE * self._plan["calm_s"]
        self.make_way()

    def make_way(self) -> None:
        """Leave all processors to a restart, unless its workers will wait for the warm zygote."""
        self.workers.disturb()
        now = time.monotonic()
        if self.zygote is None or not self.zygote.pid or self._task["is_slow"] or self.is_ahead(now):
            return
        if send(os.kill, self.zygote.pid, signal.SIGSTOP):
            self._head_start.pause(now)

    def is_ahead(self, now: float) -> bool:
        """Return whether the warm zygote will be ready before a new worker could make the same imports."""
        if self.zygote is None or self.zygote.is_spoilt or self._task["is_slow"]:
            return False
        return self._head_start.is_enough(now)

    def hold_worker(self) -> bool:
        """Return whether a new worker must wait, which it does as long as `is_ahead` holds."""
        now = time.monotonic()
        if is_ahead := self.is_ahead(now):
            self._head_start.begin_wait(now)
        return is_ahead

    @property
    def holds_until(self) -> float:
        return self._head_start.waits_until

    def begin_again(self, *, has_changed: bool = False) -> None:
        """The zygote in use has nothing but what the first one has. `has_changed`: a package has, on disk."""
        self._lesson.begin_again()
        self._rests_until = 0.0
        self._turn_at = time.monotonic() + self._plan["stagger_s"]
        if has_changed:
            self._lesson.left_out.clear()
        self.change_zygote()

    def change_zygote(self) -> None:
        """Another zygote is in use, so the imports of a fork of the old one are of no use."""
        self._has_named = False
        self._abandon()

    def _abandon(self) -> None:
        if self.zygote is not None:
            self._kill(self.zygote)
            self.zygote.close()
            self.zygote = None

    def end_learning(self, reason: str) -> None:
        self._off = self._off or reason

    # ------------------------------------------------------------------------------------------------ the zygote

    def receive(self, readable: set[int]) -> None:
        if (zygote := self.zygote) is None or zygote.channel.fileno() not in readable:
            return
        try:
            zygote.channel.flush()
            zygote.receive()
        except Gone:
            if not self._kill(zygote):  # otherwise its end is handled when it is reaped
                self.ended({"exit_code": 0, "signal": 0}, "the zygote ended first")
            return
        zygote.report_refused(self._post)

    def _kill(self, zygote: Zygote) -> bool:
        """Kill it with the processes that its imports have started. Return False if its pid is not known."""
        zygote.read_pid()
        if zygote.pid and not send(os.killpg, zygote.pid, signal.SIGKILL):
            send(os.kill, zygote.pid, signal.SIGKILL)
        return bool(zygote.pid)

    def ended(self, how: Body, text: str = "") -> None:
        """Handle the end of the warm zygote, before it is reaped."""
        zygote, self.zygote = self.zygote, None
        assert zygote is not None
        self._kill(zygote)
        how, name = {**zygote.reap(), **how}, zygote.importing
        zygote.report_refused(self._post)
        self._lesson.left_out.update(zygote.left_out)
        self._failures += 1
        if zygote.error and zygote.error == self._error:  # so the module that was left out for it is not the cause
            self.end_learning(f"ended, because the zygote fails with {zygote.error}")
        self._error = zygote.error
        if self._failures >= FAILURES_MAX:
            self.end_learning("ended, because too many imports have failed")
        if zygote.problem and not how["text"]:
            return  # it has tried all modules
        if name in self._task["named"] or not name:
            self._post({"is": "refused", "name": name, **how, "text": how["text"] or text})
            self._named = [other for other in self._named if name not in ("", other)]
        if name:
            self._lesson.left_out.setdefault(name, [name, "hangs in the zygote" if how["text"] else "ends the zygote"])
        else:
            self.end_learning("ended, because no second zygote could be started")

    def take_ready(self) -> Zygote | None:
        """Return the warm zygote if it is ready. It is the one in use from now on."""
        if (zygote := self.zygote) is None or not zygote.ready:
            return None
        self._resume(zygote)
        self.zygote, self._failures = None, 0
        self._lesson.left_out.update(zygote.left_out)
        if zygote.generation:
            self._lesson.done(self._task, zygote.untested)
        self._has_named |= bool(self._task["named"])
        if self._task["reads_source"]:
            self._has_guessed, self._source_at = True, NEVER
        return zygote

    def _resume(self, zygote: Zygote) -> None:
        if self._head_start.is_paused:
            zygote.import_began = time.monotonic()
            self._head_start.resume(zygote.import_began)
            send(os.kill, zygote.pid, signal.SIGCONT)

    # ------------------------------------------------------------------------------------------------ time

    def due_at(self, in_use: Zygote | None) -> float:
        if self.zygote is not None:
            return min(self.workers.due_at, self._gives_up_at(self.zygote))
        return min(self.workers.due_at, self._forks_at() if in_use is not None and in_use.ready else NEVER)

    def _gives_up_at(self, zygote: Zygote) -> float:
        has_no_limit = self._head_start.is_paused or self._task["is_slow"] or zygote.problem
        return NEVER if has_no_limit else float(zygote.import_began + self._plan["learn_limit_s"])

    def _learns_at(self) -> float:
        calm_at = max(self.workers.calm_at, self._rests_until, self._turn_at)
        news_at = calm_at if self._lesson.has_news else NEVER
        return NEVER if self._off or self.falls_back else min(news_at, self._source_at)

    def _forks_at(self) -> float:
        named_at = self._named_at if self._named and not self._has_named else NEVER
        if not self._off and not self.falls_back and self.workers.has_news:
            named_at = NEVER  # the lesson that comes will include them
        return min(self._learns_at(), named_at)

    def is_outdated(self, now: float, in_use: Zygote | None) -> bool:
        """Read the workers' imports if this is due. Return whether the learned zygote must be made again."""
        if now < self.workers.due_at:
            return False
        had_news = self._lesson.has_news
        if self.workers.read(now, in_use.generation if in_use is not None else 0):
            return True
        if not had_news:
            self._turn_at = now + self._plan.get("stagger_s", 0.0)
        if self._may_hurry and self.workers.has_framework:
            self._may_hurry = False
            started_at, idle_s = self._start
            if not self._generation and proc_tree.idle_s() - idle_s >= IDLE_SHARE * (now - started_at):
                self._source_at = now  # it needs no turn, because it reads the files that the workers read
        return False

    def advance(self, now: float, in_use: Zygote | None, *, is_round: bool) -> None:
        """Do what is due. `is_round`: workers run, and no stop is in progress."""
        if self._has_guessed and self._lesson.has_news:  # the values of variables are known now
            self._has_guessed = False
            self._lesson.left_out.clear()
        if now >= self._named_at and not is_round:
            self._named_at = NEVER  # the next worker sets it again
        if self._task["is_slow"] and now >= self._learns_at():
            self._abandon()  # it rests most of the time, and the lesson must not wait for that
        if (zygote := self.zygote) is None:
            if in_use is not None and in_use.ready and now >= self._forks_at():
                self._fork(in_use, now)
        elif now >= self._gives_up_at(zygote):
            zygote.problem = {"text": f"import {zygote.importing}: not done after {self._plan['learn_limit_s']:g} s"}
            self._kill(zygote)
        elif now >= self.workers.calm_at:
            self._resume(zygote)
        if self._plan.get("reports"):
            self._report(in_use)

    def _fork(self, in_use: Zygote, now: float) -> None:
        reads_source = now >= self._source_at and not self._off and not self.falls_back
        named = self._named if not self._has_named and (reads_source or now >= self._named_at) else []
        learns = self._learns_at() < NEVER or in_use.generation > 0
        task = self._lesson.task(named, self._named, reads_source=reads_source)
        task["hooks"] = self._hooks
        self._task = task if learns else named_task(named, is_slow=True)
        if learns and not reads_source and not task["steps"] and self._lesson.has_all(named):
            self._has_named = True
            return
        try:
            self.zygote = in_use.fork_warm_zygote(self._task)
        except OSError:  # the zygote's end is noticed elsewhere
            self._named_at = self._source_at = NEVER
            self.workers.disturb()
            return
        self._generation += learns
        self.zygote.generation = self._generation if learns else 0
        if reads_source:  # the import of torch is the only measure of this node's speed
            self._head_start = HeadStart(now, None, max(self._plan["calm_s"], in_use.took_s))
        else:
            self._head_start = HeadStart(now, self._lesson.news_s, self._plan["calm_s"])

    def _report(self, in_use: Zygote | None) -> None:
        is_learning = self._learns_at() < NEVER or (self.zygote is not None and not self._task["is_slow"])
        generation = in_use.generation if in_use is not None else 0
        is_learning |= generation > 0 and self.workers.has_unread_ends
        state = "learning" if is_learning else "learned" if generation else "waiting"
        if self.falls_back:
            state = "ended, because workers failed with the learned imports"
        body = {"is": "learning", "state": (self._off or state) if in_use else "off", "generation": generation}
        if body != self._reported:
            self._reported = body
            self._post({**body, "not_preloaded": self._lesson.not_preloaded() if generation else []})
