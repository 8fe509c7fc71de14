"""Collect the evidence of all workers of this node, from which the daemon finds the one that hangs."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from rdzv.api.secondary import looks_like_victim
from rdzv.compat.swallowed import log_swallowed, suppress
from rdzv.net.run_blocking import run_blocking
from rdzv.node import messages
from rdzv.node.agent import facts
from rdzv.node.agent.diagnosis.hang_limits import IdleTime
from rdzv.node.agent.model import DesiredState, WorkerGroup
from rdzv.node.agent.orders import CollectEvidence
from rdzv.node.launcher.watch import timeouts
from rdzv.node.launcher.watch.debugging import DebuggedWorkers
from rdzv.node.launcher.watch.evidence import IN_DEBUGGER, NoStack, collect, py_spy
from rdzv.node.launcher.watch.recorder import QUICK_S
from rdzv.node.launcher.watch.watcher import WorkerWatcher
from rdzv.node.output.failure_report import last_output
from rdzv.node.processes.supervisor import Supervisor
from rendezvousd.common.model import UNNAMED, WorkerEvidence
from rendezvousd.common.stacks import raised_in, recorded_in

if TYPE_CHECKING:
    from rdzv.node.launcher.workers import Workers  # it imports grpc, which takes long

COLLECT_S = 2.5  # for the evidence of one worker. It takes half a second; the daemon waits 3 s
RECORDER_S = 2.0  # of that time, for a large Flight Recorder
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
        self._reported = ""  # the last round whose timeout has its evidence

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
        texts = "" if group is None else _secondary_texts(group, desired_state)
        if group is None or not timeouts.has_timed_out(texts):
            return
        stacks = await _stacks_meanwhile(self._watcher.pids(), WATCHDOGS_S) if timeouts.of_nccl2(texts) else {}
        pids = self._watcher.pids()
        outputs = self._workers.last_errors()
        waiting = self._waiting(group, is_nccl=timeouts.of_nccl(texts))

        async def about(rank: int) -> WorkerEvidence | None:
            if rank in waiting:
                return replace(waiting[rank], stack=waiting[rank].stack or stacks.get(rank, ()))
            if rank not in pids or rank in survivors:
                return None
            found = await self._about(group.assignment.first_rank, rank, pids[rank], is_over=True)
            pending = tuple(replace(it, name="") for it in found.collectives if it.pending)  # of any process group
            return replace(found, collectives=pending, answers=timeouts.of_nccl(outputs[rank]))

        self._report_unasked(group, filter(None, await asyncio.gather(*map(about, outputs))))

    def before_end(self, desired_state: DesiredState | None, ended: facts.WorkerEnded) -> None:
        """Report the same if the last worker ends before the stop, because the daemon then waits for no evidence."""
        group = self._worker_group()
        if group is None or len(group.ended | {ended.local_rank}) < group.assignment.slots:
            return
        texts = _secondary_texts(group, desired_state) + (ended.text if ended.victim else "")
        if self._reported != group.round_uid and timeouts.has_timed_out(texts):
            self._report_unasked(group, self._waiting(group, is_nccl=timeouts.of_nccl(texts)).values())

    def _waiting(self, group: WorkerGroup, *, is_nccl: bool) -> dict[int, WorkerEvidence]:
        """Return the workers whose output shows that they have waited in a collective, by local rank."""
        raised = {it.local_rank: it.text for it in group.failures if it.victim}  # under --rescue, victims do not exit
        found = {}
        for rank, output in self._workers.last_errors().items():
            # A victim of gloo has printed its exception, and may need long to exit.
            if not is_nccl and looks_like_victim(last := last_output(output.encode())):
                raised[rank] = last
            calls = timeouts.pending(output)
            if calls or rank in raised:
                found[rank] = WorkerEvidence(
                    rank=group.assignment.first_rank + rank,
                    local_rank=rank,
                    stack=recorded_in(output) or raised_in(raised.get(rank, "")),
                    collectives=calls or (UNNAMED,),
                    answers=timeouts.of_nccl(output),
                )
        return found

    def _report_unasked(self, group: WorkerGroup, workers: Iterable[WorkerEvidence]) -> None:
        self._reported = group.round_uid
        step = self._workers.pages.step()
        self._apply(facts.EvidenceCollected(round_uid=group.round_uid, check=0, workers=tuple(workers), step=step))

    async def _about(self, first_rank: int, local_rank: int, pid: int, *, is_over: bool = False) -> WorkerEvidence:
        """`is_over`: its round has broken, and the restart waits for this."""
        idle = self._watcher.idle.get(local_rank, IdleTime(idle_s=0.0, limit_s=0.0))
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
        recorder_s = QUICK_S if is_over else RECORDER_S
        look = partial(collect, known, page.path, recorder=page.recorder, recorder_s=recorder_s, save=save)
        look = partial(look, may_signal=is_over or is_late, has_services=self._watcher.has_services)
        try:
            found = await run_blocking(look, within_s=COLLECT_S)
        except (TimeoutError, OSError):
            log_swallowed()
            return replace(known, **more)
        return replace(found, pid=self._supervisor.pids().get(local_rank, pid), **more)


def _secondary_texts(group: WorkerGroup, desired_state: DesiredState | None) -> str:
    """Return the texts of the secondary failures on this node, and that of the root cause if it is one."""
    failures = list(group.failures)
    cause = desired_state.cause if desired_state is not None and not desired_state.active_round_uid else None
    if cause is not None and cause.failure is not None:
        failures.append(cause.failure)
    return "".join(f"{failure.text}\n" for failure in failures if failure.victim)


async def _stacks_meanwhile(pids: dict[int, int], seconds: float) -> dict[int, tuple[str, ...]]:
    """Wait for this time, and return the stacks that could be read in it, by local rank."""
    stacks = {}

    async def read(rank: int) -> None:
        with suppress(NoStack, TimeoutError):
            _, stacks[rank], _ = await run_blocking(lambda: py_spy(pids[rank], seconds), within_s=seconds)

    await asyncio.gather(asyncio.sleep(seconds), *map(read, pids))
    return stacks
