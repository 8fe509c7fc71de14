"""Watch the progress of this node's workers, and find out what they do when the daemon asks."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from rdzv.net.run_blocking import run_blocking
from rdzv.node.agent import facts, messages
from rdzv.node.agent.model import DesiredState, WorkerGroup
from rdzv.node.agent.orders import CollectEvidence
from rdzv.node.agent.progress_watch import LEARNT_MIN_S, TICK_S, Idle, ProgressWatch
from rdzv.node.cli.options import Options
from rdzv.node.launcher.watch import timeouts
from rdzv.node.launcher.watch.evidence import collect, outer_pids, process_state
from rdzv.node.output.failure_report import last_output
from rdzv.node.processes.supervisor import Supervisor
from rdzv.page.layout import Word
from rdzv.secondary import looks_like_victim
from rendezvousd.common.model import WorkerEvidence, WorkerGroupPhase

if TYPE_CHECKING:
    from rdzv.node.launcher.workers import Workers  # it imports grpc, which takes long

COLLECT_S = 2.5  # for the evidence of one worker. It takes half a second; the daemon waits 3 s
# The watchdog of nccl2 looks once a second for the start of a collective, and for its timeout. Ranks that have entered
# it together print their lines up to this far apart.
WATCHDOGS_S = 2.0
BUSY_FACTOR = 3  # the daemon gives a worker that moves data this many times its limit


class HangGuard:
    """All calls belong to the event loop of the launcher."""

    def __init__(
        self,
        options: Options,
        workers: Workers,
        supervisor: Supervisor,
        worker_group: Callable[[], WorkerGroup | None],
        apply: Callable[[facts.Fact], None],
        warn: Callable[[str], None],
    ) -> None:
        self._options = options
        self._workers = workers
        self._supervisor = supervisor
        self._worker_group = worker_group
        self._apply = apply
        self._warn = warn
        self._watch = ProgressWatch(options.hang_limits)
        self._idle: dict[int, Idle] = {}  # by local rank
        self._round_uid = ""
        self._since = 0.0  # when the workers of this round were started
        self._suspected = False
        self._warned: set[str] = set()

    async def watch(self) -> None:
        """Report workers without progress to the agent, as long as the launcher runs."""
        while self._options.hang_limits.exist:
            await asyncio.sleep(TICK_S)
            group = self._worker_group()
            if group is not None and group.phase is WorkerGroupPhase.RUNNING:
                self._look(group, asyncio.get_running_loop().time())

    def _look(self, group: WorkerGroup, now: float) -> None:
        if group.round_uid != self._round_uid:
            self._round_uid, self._since, self._suspected = group.round_uid, now, False
            self._watch.begin_round()
        pages = {rank: page for rank, page in self._workers.pages.of_workers.items() if rank not in group.ended}
        sleeping = self._sleeping()
        self._idle = self._watch.look({rank: it.reading(sleeps=rank in sleeping) for rank, it in pages.items()}, now)
        suspected = any(it.is_overdue for it in self._idle.values())
        if suspected != self._suspected:
            self._suspected = suspected
            self._apply(facts.HangSuspected(round_uid=group.round_uid, suspected=suspected))
        limits = self._options.hang_limits
        timeout_s = LEARNT_MIN_S if limits.learns else limits.steps_s
        if timeout_s is not None and now - self._since >= timeout_s and not any(it.reports for it in pages.values()):
            self._warn_once("nothing", messages.nothing_to_watch(timeout_s, reports_steps=self._options.reports_steps))

    def _sleeping(self) -> set[int]:
        """Return the workers in uninterruptible sleep, if they have a limit for it."""
        if self._options.hang_limits.sleep_s is None:
            return set()
        return {rank for rank, pid in self._pids().items() if process_state(pid) == "D"}

    async def reply(self, order: CollectEvidence) -> None:
        """Find out what each worker does, and report it to the agent."""
        group = self._worker_group()
        if group is None or group.round_uid != order.round_uid:
            return
        first_rank = group.assignment.first_rank
        if self._options.hang_limits.exist and group.phase is WorkerGroupPhase.RUNNING:
            self._look(group, asyncio.get_running_loop().time())  # all nodes reply about the same moment
        found = await asyncio.gather(
            *(self._about(first_rank, rank, pid) for rank, pid in self._pids().items() if rank not in group.ended)
        )
        for it in found:
            if it.process_state == "t":
                self._warn_once("traced", messages.traced(it.rank))
            elif it.moves_data and it.idle_s >= it.limit_s > 0:
                self._warn_once("busy", messages.busy(it.rank, it.idle_s, BUSY_FACTOR * it.limit_s))
        self._apply(
            facts.EvidenceCollected(
                round_uid=order.round_uid, check=order.check, workers=tuple(found), step=self._workers.pages.step()
            )
        )

    async def after_timeout(self, desired_state: DesiredState | None, survivors: frozenset[int]) -> None:
        """If a timeout has broken the round, report which workers had entered the collective, and where the others
        are. Call it before they are stopped. `survivors`: the local ranks that have left the round."""
        group = self._worker_group()
        cause = desired_state.cause if desired_state is not None and not desired_state.active_round_uid else None
        failures = [
            *(group.failures if group is not None else ()),
            *([cause.failure] if cause and cause.failure else []),
        ]
        texts = "\n".join(it.text for it in failures if it.victim)
        is_nccl = timeouts.of_nccl(texts)
        if group is None or not (is_nccl or timeouts.was_raised(texts)):
            return
        if timeouts.of_nccl2(texts):
            await asyncio.sleep(WATCHDOGS_S)
        first_rank, pids, outputs = group.assignment.first_rank, self._pids(), await self._workers.last_errors()

        async def about(rank: int) -> WorkerEvidence | None:
            calls, answers = timeouts.pending(outputs[rank]), timeouts.of_nccl(outputs[rank])
            # A victim of gloo has printed its exception, and may need long to exit.
            is_victim = not is_nccl and looks_like_victim(last_output(outputs[rank].encode()))
            if not calls and (rank not in pids or rank in survivors or is_victim):
                return None
            found = await self._about(first_rank, rank, 0 if calls else pids[rank], may_signal=True)
            pending = tuple(replace(it, name="") for it in found.collectives if it.pending)  # of any process group
            return replace(found, collectives=calls or pending, answers=answers)

        workers = tuple(it for it in await asyncio.gather(*map(about, outputs)) if it is not None)
        step = self._workers.pages.step()
        self._apply(facts.EvidenceCollected(round_uid=group.round_uid, check=0, workers=workers, step=step))

    def _pids(self) -> dict[int, int]:
        """Return the pid of each worker by local rank: of the process that reports progress, if there is one."""
        pids = self._supervisor.pids()
        for rank, page in self._workers.pages.of_workers.items():
            if rank in pids and page.words[Word.PID]:
                pids[rank] = page.words[Word.PID]
        if self._options.isolate:
            outer = outer_pids(self._supervisor.keeper_pid)
            pids = {rank: outer.get(pid, 0) for rank, pid in pids.items()}
        return pids

    async def _about(self, first_rank: int, local_rank: int, pid: int, *, may_signal: bool = False) -> WorkerEvidence:
        idle = self._idle.get(local_rank, Idle(idle_s=0.0, limit_s=0.0))
        known = WorkerEvidence(
            rank=first_rank + local_rank, local_rank=local_rank, pid=pid, idle_s=idle.idle_s, limit_s=idle.limit_s
        )
        page, file = self._workers.pages.of_workers.get(local_rank), self._workers.stack_file(local_rank)
        if page is None or not pid:
            return known
        more: dict[str, Any] = {"is_awaited": idle.is_awaited, "steps": page.steps}

        def save(text: str) -> None:
            if file:
                with contextlib.suppress(OSError), open(file, "a") as opened:
                    opened.write(f"{time.strftime('%F %T')}, pid {pid}\n{text}\n\n")

        hangs = may_signal or (idle.limit_s > 0 and idle.idle_s >= idle.limit_s / 2)
        try:
            found = await run_blocking(
                lambda: collect(known, page.path, may_signal=hangs, save=save), within_s=COLLECT_S
            )
        except (TimeoutError, OSError):
            return replace(known, **more)
        return replace(found, pid=self._supervisor.pids().get(local_rank, pid), **more)

    def _warn_once(self, kind: str, text: str) -> None:
        """Print only the first warning of each kind."""
        if kind not in self._warned:
            self._warned.add(kind)
            self._warn(text)
