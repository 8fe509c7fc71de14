"""Poll the pages for the vitals of the workers: a long silence, a stall, and how each spends its time."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping

from rdzv.node.agent import facts
from rdzv.node.agent.model import WorkerGroup
from rdzv.node.agent.silence import SilenceWatch
from rdzv.node.agent.stalls import POLL_S
from rdzv.node.agent.state import Agent
from rdzv.node.cli.options import Options
from rdzv.node.launcher.watch.joining import JoinWatch
from rdzv.node.launcher.watch.pages import Pages
from rdzv.node.launcher.watch.stalls import StallWatcher
from rdzv.node.output.kept_lines import OutputMemory
from rdzv.page.layout import Word
from rendezvousd.common.model import WorkerGroupPhase

# A window has at least this time and these steps. A slow rank is named after two whole ones.
WINDOW_S, WINDOW_STEPS = 15.0, 14


class VitalsWatcher:
    """The launcher has one, and runs `run` as a task."""

    def __init__(
        self,
        options: Options,
        pages: Pages,
        apply: Callable[[facts.Fact], None],
        pids: Callable[[], Mapping[int, int]],
        output: OutputMemory,
    ) -> None:
        self._stalls = StallWatcher(options, pages, output, pids)
        self._pages, self._apply, self._pids = pages, apply, pids
        self._joining: JoinWatch | None = None  # None: the workers' steps show more
        self._after_s = options.warn_after_s
        self._sees_steps = options.rescue or options.reports_steps or options.hang_limits.start_s is not None
        self._silence = SilenceWatch(after_s=0.0, sees_steps=False)
        self._round_uid = ""
        self._window, self._window_at, self._window_steps = 0, 0.0, 0

    async def run(self, agent: Callable[[], Agent]) -> None:
        while True:
            await asyncio.sleep(POLL_S)
            now, group = asyncio.get_running_loop().time(), agent().worker_group
            if self._joining is not None and group is not None and group.round_uid == self._round_uid:
                await self._joining.look(now)
            if group is not None and group.phase is WorkerGroupPhase.RUNNING:
                await self._stalls.look(now)
            self.poll(agent(), asyncio.get_running_loop().time())

    def poll(self, agent: Agent, now: float) -> None:
        """Report what is new. `now` is in seconds of any monotonic clock."""
        group = agent.worker_group
        if group is None or group.phase is not WorkerGroupPhase.RUNNING or self._pages.round_uid != group.round_uid:
            return
        if group.round_uid != self._round_uid:
            self._round_uid, self._window_at, self._window_steps = group.round_uid, now, 0
            self._silence = SilenceWatch(after_s=self._after_s, sees_steps=self._sees_steps or bool(group.after_step))
            self._stalls.begin_round()
            is_blind = not self._silence.sees_steps and group.assignment.world_size > 1
            began_at = now if group.started_at is None else group.started_at
            self._joining = JoinWatch(self._after_s, began_at, lambda: self._pids().values()) if is_blind else None
        alive = (page for rank, page in self._pages.of_workers.items() if rank not in group.ended)
        readings = [it.watched(with_count=True, is_left=agent.has_finished_peer) for it in alive]
        if any(it.has_stepped for it in readings):
            self._joining = None
        quiet = self._silence.update(readings, now) or (self._joining.quiet if self._joining is not None else None)
        if quiet != group.vitals.quiet:
            self._apply(facts.Measured(group.round_uid, quiet))
        is_joining = self._joining is not None and self._joining.waits
        stall = self._stalls.poll(agent, now, has_other_alert=self._silence.applies or is_joining)
        if stall != group.vitals.stall:
            self._apply(facts.Measured(group.round_uid, facts.Stalled(stall)))
        if not group.ended and now >= self._window_at + WINDOW_S:
            self._end_window(group, now)

    def _end_window(self, group: WorkerGroup, now: float) -> None:
        pages = self._pages.of_workers
        steps = min((max(it.words[Word.INTERVALS], it.words[Word.ADVANCED]) for it in pages.values()), default=0)
        if steps < self._window_steps + WINDOW_STEPS:
            return
        self._window, self._window_at, self._window_steps = self._window + 1, now, steps
        found = (page.end_window(group.assignment.first_rank + rank, self._window) for rank, page in pages.items())
        if speeds := tuple(filter(None, found)):
            self._apply(facts.Measured(group.round_uid, speeds))
