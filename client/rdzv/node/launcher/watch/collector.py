"""Collect the evidence of all workers of this node, from which the daemon finds the one that hangs."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from rdzv.compat.swallowed import log_swallowed
from rdzv.net.run_blocking import run_blocking
from rdzv.node.agent import facts, messages
from rdzv.node.agent.limits import Idle
from rdzv.node.agent.model import DesiredState, WorkerGroup
from rdzv.node.agent.orders import CollectEvidence
from rdzv.node.launcher.watch import timeouts
from rdzv.node.launcher.watch.debugging import DebuggedWorkers
from rdzv.node.launcher.watch.evidence import IN_DEBUGGER, collect
from rdzv.node.launcher.watch.watcher import WorkerWatcher
from rdzv.node.output.failure_report import last_output
from rdzv.node.processes.supervisor import Supervisor
from rdzv.secondary import looks_like_victim
from rendezvousd.common.model import WorkerEvidence

if TYPE_CHECKING:
    from rdzv.node.launcher.workers import Workers  # it imports grpc, which takes long

COLLECT_S = 2.5  # for the evidence of one worker. It takes half a second; the daemon waits 3 s
# The watchdog of nccl2 looks once a second for the start of a collective, and for its timeout. Ranks that have entered
# it together print their lines up to this far apart.
WATCHDOGS_S = 2.0
BUSY_FACTOR = 3  # the daemon gives a worker that moves data this many times its limit


class EvidenceCollector:
    """The launcher calls `reply` when the daemon checks for a hang, and `after_timeout` before it stops the workers.
    All calls belong to its event loop."""

    def __init__(
        self,
        watcher: WorkerWatcher,
        workers: Workers,
        supervisor: Supervisor,
        worker_group: Callable[[], WorkerGroup | None],
        apply: Callable[[facts.Fact], None],
    ) -> None:
        self._watcher, self._workers, self._supervisor = watcher, workers, supervisor
        self._worker_group, self._apply = worker_group, apply
        self._debugged = DebuggedWorkers()

    async def reply(self, order: CollectEvidence) -> None:
        """Find out what each worker does, and report it to the agent."""
        group = self._worker_group()
        if group is None or group.round_uid != order.round_uid:
            return
        first_rank = group.assignment.first_rank
        self._watcher.poll_progress()  # all nodes reply about the same moment
        found = await asyncio.gather(
            *(
                self._about(first_rank, rank, pid)
                for rank, pid in self._watcher.pids().items()
                if rank not in group.ended
            )
        )
        now = asyncio.get_running_loop().time()
        found = [self._debugged.update(order.round_uid, worker, now) for worker in found]
        for it in found:
            if it.process_state == IN_DEBUGGER:
                self._watcher.warn_once("traced", messages.traced(it.rank))
            elif it.moves_data and it.idle_s >= it.limit_s > 0:
                self._watcher.warn_once("busy", messages.busy(it.rank, it.idle_s, BUSY_FACTOR * it.limit_s))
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
        first_rank = group.assignment.first_rank
        pids = self._watcher.pids()
        outputs = self._workers.last_errors()
        waiting = {it.local_rank for it in group.failures if it.victim}  # under --rescue, victims do not exit

        async def about(rank: int) -> WorkerEvidence | None:
            calls, answers = timeouts.pending(outputs[rank]), timeouts.of_nccl(outputs[rank])
            # A victim of gloo has printed its exception, and may need long to exit.
            is_victim = not is_nccl and looks_like_victim(last_output(outputs[rank].encode()))
            if not calls and (rank not in pids or rank in survivors | waiting or is_victim):
                return None
            found = await self._about(first_rank, rank, 0 if calls else pids[rank], may_signal=True)
            pending = tuple(replace(it, name="") for it in found.collectives if it.pending)  # of any process group
            return replace(found, collectives=calls or pending, answers=answers)

        workers = tuple(it for it in await asyncio.gather(*map(about, outputs)) if it is not None)
        step = self._workers.pages.step()
        self._apply(facts.EvidenceCollected(round_uid=group.round_uid, check=0, workers=workers, step=step))

    async def _about(self, first_rank: int, local_rank: int, pid: int, *, may_signal: bool = False) -> WorkerEvidence:
        idle = self._watcher.idle.get(local_rank, Idle(idle_s=0.0, limit_s=0.0))
        known = WorkerEvidence(
            rank=first_rank + local_rank,
            local_rank=local_rank,
            pid=pid,
            idle_s=idle.idle_s,
            limit_s=idle.limit_s,
            pause=idle.pause,
        )
        page = self._workers.pages.of_workers.get(local_rank)
        if page is None or not pid:
            return known
        more: dict[str, Any] = {"is_awaited": idle.is_awaited, "steps": page.steps}

        def save(text: str) -> None:
            self._workers.save_stack(local_rank, f"{time.strftime('%F %T')}, pid {pid}\n{text}\n\n")

        is_late = idle.is_overdue if known.works else idle.idle_s >= idle.limit_s / 2 > 0
        hangs = may_signal or is_late
        try:
            found = await run_blocking(
                lambda: collect(known, page.path, may_signal=hangs, save=save), within_s=COLLECT_S
            )
        except (TimeoutError, OSError):
            log_swallowed()
            return replace(known, **more)
        return replace(found, pid=self._supervisor.pids().get(local_rank, pid), **more)
