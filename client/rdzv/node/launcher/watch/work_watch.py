"""Look at the workers when the agent must know whether they are busy, and with which step they began."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable

from rdzv.node.agent import facts, work
from rdzv.node.agent.busy import BusyWatch, Look, all_save
from rdzv.node.agent.model import LoopPhase, Watch, WorkerGroup
from rdzv.node.agent.state import Agent
from rdzv.node.cli.options import Options
from rdzv.node.launcher.watch.evidence import process_state
from rdzv.node.launcher.watch.pages import SETTLE_S, Pages
from rdzv.node.processes.supervisor import Supervisor
from rdzv.page.layout import Word
from rendezvousd.common import aio

BEGIN_S = 0.1  # between two looks for the first step
GATE_NS = 500_000_000  # no phase begins for this long after the last look; the signal to stop comes sooner


class WorkWatch:
    """All calls belong to the event loop of the launcher."""

    def __init__(
        self,
        options: Options,
        pages: Pages,
        supervisor: Supervisor,
        agent: Callable[[], Agent],
        apply: Callable[[facts.Fact], None],
    ) -> None:
        self._pages, self._supervisor, self._agent, self._apply = pages, supervisor, agent, apply
        self._hang_timeout_s = options.hang_limits.steps_s
        self._now = asyncio.get_running_loop().time
        self._changed = asyncio.Event()
        self._task: tuple[str, Watch | None] = "", None  # the round, and what is looked for in it
        self._since = 0.0
        self._busy = BusyWatch(must_leave=False, steps_s=None, patience_s=0.0)
        self._began = ""  # the last round whose first step is known

    def follow(self) -> None:
        """Call this after each step of the agent."""
        agent = self._agent()
        task = agent.worker_group.round_uid if agent.worker_group is not None else "", work.watch(agent)
        if task != self._task:
            self._task, self._since = task, self._now()
            self._busy = BusyWatch(
                must_leave=task[1] is Watch.LEAVE, steps_s=self._hang_timeout_s, patience_s=agent.config.join_timeout_s
            )
            self._changed.set()

    async def run(self) -> None:
        """Report what the workers do, as long as the launcher runs."""
        while True:
            self._changed.clear()
            waits = self.read_start()
            if (group := self._agent().worker_group) is not None and (watch := self._task[1]) is not None:
                self._look(group, watch)
            pause_s = SETTLE_S if self._task[1] is not None else BEGIN_S if waits else None
            with contextlib.suppress(TimeoutError):
                await aio.wait_for(self._changed.wait(), pause_s)

    def prepare_round(self) -> None:
        """Call this before the workers of a round start."""
        agent = self._agent()
        if agent.config.on_step_loss == "fail" and agent.worker_group is not None:
            self._pages.forbid_steps_before((agent.worker_group.after_step or 0) - work.REPEATED_STEPS)

    def end_round(self, round_uid: str) -> facts.WorkersGone:
        """Return the fact for a round whose workers no longer act."""
        self.read_start()
        reached = self._pages.reached() if self._pages.round_uid == round_uid else None
        return facts.WorkersGone(round_uid=round_uid, step=self._pages.step(), reached=reached)

    def read_start(self) -> bool:
        """Report what the workers have written when they began: their first step, and the world sizes that they can
        train at. Return whether the step is still to come.

        The daemon needs the sizes only before it changes the size of the job. So no timer reads them.
        """
        group = self._agent().worker_group
        if group is None or group.terminated:
            return False
        sizes = self._pages.world_sizes() if self._pages.round_uid == group.round_uid else None
        if sizes is not None and sizes != group.world_sizes:
            self._apply(facts.SizesRequested(round_uid=group.round_uid, world_sizes=sizes))
        if self._began == group.round_uid:
            return False
        if (group.after_step or 0) <= work.REPEATED_STEPS:  # there is nothing to lose
            return False
        if (found := self._pages.began_after(group.round_uid)) is None:
            return True
        self._began = group.round_uid
        self._apply(facts.WorkersBegan(round_uid=group.round_uid, after_step=found[0], local_rank=found[1]))
        return False

    def _look(self, group: WorkerGroup, watch: Watch) -> None:
        waited_s, loops = self._now() - self._since, self._agent().loops
        pages = self._pages.of_workers if self._pages.round_uid == group.round_uid else {}
        if watch is Watch.END_PHASES:
            for page in pages.values():
                page.words[Word.PHASE_GATE] = time.monotonic_ns() + GATE_NS
            if waited_s < SETTLE_S:  # a worker that has not seen the gate must be seen in its phase
                return
        pids = self._supervisor.pids()
        looks = {
            rank: Look(
                reading=page.reading(),
                idle_s=page.idle_s if page.reports else 0.0,
                step=page.words[Word.STEP],
                checks=page.words[Word.CHECKS],
                calls=page.words[Word.CALL],
                in_loop=loops.get(rank) is LoopPhase.IN,
                is_halted=process_state(pids.get(rank, 0)) == "T",
            )
            for rank, page in pages.items()
            if rank not in group.ended and (watch is not Watch.LEAVE or loops.get(rank) is LoopPhase.IN)
        }
        first_rank = group.assignment.first_rank
        busy = tuple(f"rank {first_rank + rank} {why}" for rank, why in self._busy.look(looks, waited_s).items())
        saves = watch is Watch.ANSWER and all_save(looks)
        if (watch, busy, saves) != (group.watched, group.busy, group.saves):
            self._apply(facts.WorkersSeen(round_uid=group.round_uid, watch=watch, busy=busy, saves=saves))
