"""The one watcher of the workers: whether they hang or crash, whether they are busy, and with which step they began."""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections.abc import Callable

from rdzv.bare.proc_tree import process_state
from rdzv.node import messages
from rdzv.node.agent import facts
from rdzv.node.agent.diagnosis import hangs, vitals
from rdzv.node.agent.diagnosis.alert_watch import POLL_S
from rdzv.node.agent.diagnosis.hang_limits import TICK_S, BusyWatch, IdleTime, WorkerReading, all_save
from rdzv.node.agent.diagnosis.pause_watch import HangWatch
from rdzv.node.agent.model import LoopPhase, WatchReason, WorkerGroup
from rdzv.node.agent.state import Agent
from rdzv.node.agent.work import busy, going_back
from rdzv.node.cli.options import Options
from rdzv.node.launcher.watch import core_dumps
from rdzv.node.launcher.watch.alerts import ServiceAlerts, TrainingAlerts
from rdzv.node.launcher.watch.evidence import outer_pids
from rdzv.node.launcher.watch.pages import SETTLE_S, Pages
from rdzv.node.launcher.watch.sampler import SignSampler
from rdzv.node.output.kept_lines import OutputMemory
from rdzv.node.processes.facts import WorkerExited
from rdzv.node.processes.supervisor import Supervisor
from rdzv.page.layout import Word
from rendezvousd.common import aio
from rendezvousd.common.alert_kinds import LONG_PAUSE
from rendezvousd.common.model import WorkerGroupPhase

BEGIN_S = 0.1  # between two polls for the first step
EARLY_S = 0.001  # a timer may fire this much before its time
UNKNOWN_SIGNAL = 128  # as the exit code of a worker that dumps core; a shell would add the signal
GATE_NS = 500_000_000  # no phase begins for this long after the last poll; the signal to stop comes sooner


class WorkerWatcher:
    """Passes the samples of the workers to the rules of `rdzv.node.agent.diagnosis.stages`, and their answers to the
    agent.

    The launcher has one, and runs `run` as a task. All calls belong to its event loop.
    """

    def __init__(
        self,
        options: Options,
        pages: Pages,
        supervisor: Supervisor,
        agent: Callable[[], Agent],
        apply: Callable[[facts.Fact], None],
        warn: Callable[[str], None],
        *,
        output: OutputMemory,
        last_lines: Callable[[], list[str]],
        on_crash: Callable[[WorkerExited], None],
        is_held: Callable[[], bool],
    ) -> None:
        """`last_lines` returns output without secrets. `on_crash` gets the end of a worker that still dumps core.
        `is_held` returns whether the workers must wait for the reader of their output."""
        self._is_held = is_held
        self._held_at = math.inf
        self._output = output
        self._on_crash = on_crash
        self.has_services = bool(options.needs)
        self.dumping: set[tuple[str, int]] = set()  # the round and the local rank of each such worker
        self._options, self._pages, self._supervisor = options, pages, supervisor
        self._agent, self._apply, self._warn = agent, apply, warn
        self._now = asyncio.get_running_loop().time
        self._changed = asyncio.Event()
        self._progress = HangWatch(options.hang_limits)
        self._sampler = SignSampler(pages, output, self.pids)
        self._alerts = (
            ServiceAlerts(self.pids, last_lines, apply)
            if options.service
            else TrainingAlerts(options, pages, self._sampler, apply)
        )
        self.idle: dict[int, IdleTime] = {}  # by local rank, at the last poll
        self._round_uid = ""  # of that poll
        self._started_at = 0.0  # of the workers of that round
        self._suspected = False
        self._warned: set[str] = set()
        self._task: tuple[str, WatchReason | None] = "", None  # the round, and why the agent asks for its busy workers
        self._asked_at = 0.0
        self._busy = BusyWatch(progress=self._progress, must_leave=False, patience_s=0.0)
        self._ended = ""  # the last round whose workers are gone
        self._began = ""  # the last round whose first step is known

    def follow(self) -> None:
        """Begin or end a wait for busy workers. The launcher calls this after each step of the agent."""
        agent = self._agent()
        task = agent.worker_group.round_uid if agent.worker_group is not None else "", busy.watch(agent)
        if task != self._task:
            self._task, self._asked_at = task, self._now()
            self._busy = BusyWatch(
                progress=self._progress, must_leave=task[1] is WatchReason.LEAVE, patience_s=agent.config.join_timeout_s
            )
            self._changed.set()

    async def run(self) -> None:
        """Report what the workers do, as long as the launcher runs. Progress is polled every TICK_S if it has a limit,
        and busy workers every SETTLE_S while the agent asks for them. All else is polled every POLL_S."""
        tick_at = self._now() + TICK_S if self._options.hang_limits.exist else math.inf
        poll_at = self._now() + POLL_S
        while True:
            self._changed.clear()
            if self._now() >= tick_at - EARLY_S:
                tick_at = self._now() + TICK_S
                self.poll_progress()
            if self._now() >= poll_at - EARLY_S:
                poll_at = self._now() + POLL_S
                self._poll_alerts()
            waits = self.read_start()
            if (group := self._agent().worker_group) is not None and (watch := self._task[1]) is not None:
                self._poll_busy(group, watch)
            pause_s = SETTLE_S if self._task[1] is not None else BEGIN_S if waits else math.inf
            pause_s = min(pause_s, min(tick_at, poll_at) - self._now())
            with contextlib.suppress(TimeoutError):
                await aio.wait_for(self._changed.wait(), pause_s)

    def _poll_alerts(self) -> None:
        agent = self._agent()
        group = agent.worker_group
        if group is None:
            return
        has_dumps = any((group.round_uid, rank) in self.dumping for rank in group.ended)
        if has_dumps and len(group.ended) == group.assignment.slots and not group.vitals.only_dumps:
            self._apply(facts.OnlyDumps(group.round_uid))
        if group.phase is not WorkerGroupPhase.RUNNING:
            return
        is_held = self._is_held()
        self._held_at = min(self._held_at, self._now()) if is_held else math.inf
        if (held_s := self._now() - self._held_at) >= self._options.warn_after_s > 0:
            self.warn_once("held", messages.waits_for_reader(held_s))
        if (
            not is_held
            and agent.signs.paused_at is None
            and (self._options.service or self._pages.round_uid == group.round_uid)
        ):
            self._alerts.poll(agent, group, self._now())
        self._poll_core_dumps(group)

    def _poll_core_dumps(self, group: WorkerGroup) -> None:
        """Report the end of each worker that dumps core, without waiting for it."""
        inner = self._supervisor.pids()
        for rank, pid in self._seen_from_here(inner).items():
            if (group.round_uid, rank) in self.dumping or not core_dumps.is_dumping(pid):
                continue
            self.dumping.add((group.round_uid, rank))
            self._warn(f"{group.assignment.who(rank)} has crashed, and the kernel is writing its core dump")
            number = core_dumps.fatal_signal(pid, self._output.last_words())
            exit_code = 0 if number else UNKNOWN_SIGNAL
            self._on_crash(
                WorkerExited(
                    round_uid=group.round_uid,
                    local_rank=rank,
                    exit_code=exit_code,
                    signal=number,
                    at=self._now(),
                    pid=inner[rank],
                )
            )

    def poll_progress(self) -> None:
        """Update `idle`, and report whether a worker has exceeded its limit."""
        group, limits, now = self._agent().worker_group, self._options.hang_limits, self._now()
        if not limits.exist or group is None or group.phase is not WorkerGroupPhase.RUNNING:
            return
        if group.round_uid != self._round_uid:
            self._round_uid, self._started_at, self._suspected = group.round_uid, now, False
            self._progress.begin_round()
            self.idle = {}
        states = {} if limits.sleep_s is None else {rank: process_state(pid) for rank, pid in self.pids().items()}
        pages = {rank: page for rank, page in self._pages.of_workers.items() if rank not in group.ended}
        is_left = self._agent().has_finished_peer
        # A count must not end a job under a limit that no user has chosen, nor while another worker reports by itself.
        with_count = not limits.for_rescue and all(page.is_counted or not page.reports for page in pages.values())
        readings = {
            rank: page.watched(with_count=with_count, sleeps=states.get(rank) == "D", is_left=is_left)
            for rank, page in pages.items()
        }
        were_near = {rank for rank, idle in self.idle.items() if idle.is_nearly_overdue}
        if self._is_held() or self._agent().signs.paused_at is not None:
            self.idle = self._progress.excuse(readings)
        elif limits.for_rescue:
            self._poll_pauses(group, readings)
        else:
            self._sampler.look_inside(self._progress.watches)
            self.idle = self._progress.update(readings, now)
        for rank in (pages.keys() & self.idle.keys()) - were_near:
            if self.idle[rank].is_nearly_overdue:
                pages[rank].recorder.ask_ahead()
        seat = hangs.latest_seat(self._agent(), group)
        overdue = [rank for rank, it in self.idle.items() if it.is_overdue and rank in readings]
        if overdue and hangs.only_warns(limits, seat, readings[overdue[0]]):
            idle_s = self.idle[overdue[0]].idle_s
            self.warn_once("hang", messages.only_warns_of_hang(seat.first_rank + overdue[0], idle_s))
        suspected = any(not hangs.only_warns(limits, seat, readings[rank]) for rank in overdue)
        if suspected != self._suspected:
            self._suspected = suspected
            self._apply(facts.HangSuspected(round_uid=group.round_uid, suspected=suspected))
        if not limits.for_rescue and not any(it.changed or it.has_stepped for it in readings.values()):
            self._warn_if_blind(group, now - self._started_at)  # rdzv.rescue names a silent script itself

    def _warn_if_blind(self, group: WorkerGroup, silent_s: float) -> None:
        """Warn that --hang-timeout has no steps to watch, unless they are still to come."""
        options, limit_s = self._options, self._progress.step_limit_s()
        reads_output = bool(self._options.step_pattern)
        may_be_silent = reads_output and group.assignment.first_rank > 0  # mostly, only rank 0 prints
        if not limit_s or may_be_silent or self._pages.any_has(Word.HAS_OPTIMIZER):
            return
        is_hooked = options.is_source and (options.counts_steps or options.reports_steps)
        due_s = max(limit_s, options.warn_after_s) if is_hooked else limit_s  # its optimizer may follow a long set-up
        if silent_s >= due_s:
            self.warn_once("nothing", messages.nothing_to_watch(due_s, reads_output=reads_output))

    def _poll_pauses(self, group: WorkerGroup, readings: dict[int, WorkerReading]) -> None:
        """Update `idle` under the default limit, and report what the job must know of the pauses."""
        agent, progress = self._agent(), self._progress
        if not agent.is_current:
            return  # the break of the round ends their pauses
        progress.known = agent.remembered.pauses
        progress.after_step = group.after_step
        self._sampler.look_inside(progress.watches)
        self.idle = progress.update(readings, self._now())
        if progress.known != agent.remembered.pauses:
            self._apply(facts.PausesLearnt(progress.known))
        for rank, watch in progress.watches.items():
            if text := watch.take_alert(group.assignment.first_rank + rank):
                self._apply(facts.Alerted(LONG_PAUSE, text))

    def pids(self) -> dict[int, int]:
        """Return the pid of each worker by local rank: of the process that reports progress, if there is one."""
        pids = self._supervisor.pids()
        for rank, page in self._pages.of_workers.items():
            if rank in pids and page.words[Word.PID]:
                pids[rank] = page.words[Word.PID]
        return self._seen_from_here(pids)

    def own_pids(self) -> dict[int, int]:
        """Return the same, but of the processes that this launcher has started."""
        return self._seen_from_here(self._supervisor.pids())

    def pids_by_rank(self) -> dict[int, int]:
        """Return the result of `pids` by global rank."""
        group = self._agent().worker_group
        return {} if group is None else {group.assignment.first_rank + rank: pid for rank, pid in self.pids().items()}

    def _seen_from_here(self, pids: dict[int, int]) -> dict[int, int]:
        if not self._options.isolate:
            return pids
        outer = outer_pids(self._supervisor.keeper_pid)
        return {rank: outer.get(pid, 0) for rank, pid in pids.items()}

    def warn_once(self, kind: str, text: str) -> None:
        """Print only the first warning of each kind."""
        if kind not in self._warned:
            self._warned.add(kind)
            self._warn(text)

    def prepare_round(self) -> None:
        """Call this before the workers of a round start."""
        agent = self._agent()
        self._pages.retry(vitals.retried_step(agent))
        if self._options.hang_limits.for_rescue:
            self._pages.watch_pauses()
        elif self._options.hang_limits.exist and not self._options.reports_steps:
            self._pages.watch_count()
        if agent.config.on_step_loss == "fail" and agent.worker_group is not None:
            self._pages.forbid_steps_before((agent.worker_group.after_step or 0) - going_back.REPEATED_STEPS)

    def end_round(self, round_uid: str) -> facts.WorkersGone:
        """Return the fact for a round whose workers no longer act."""
        self.read_start()
        is_ours = self._pages.round_uid == round_uid
        if is_ours and (group := self._agent().worker_group) is not None and self._ended != round_uid:
            self._ended = round_uid
            self._alerts.end_round(self._agent(), group)
        if not is_ours:
            return facts.WorkersGone(round_uid=round_uid, step=self._pages.step())
        return facts.WorkersGone(
            round_uid=round_uid,
            step=self._pages.step(),
            reached=self._pages.reached(),
            is_done=self._pages.is_done(),
            counted=self._pages.counted(),
        )

    def read_start(self) -> bool:
        """Report what the workers have written when they began: their first step, and the world sizes that they can
        train at. Return whether the step is still to come.

        The daemon needs the sizes only before it changes the size of the job. So they have no timer.
        """
        group = self._agent().worker_group
        if group is None or group.terminated:
            return False
        sizes = self._pages.world_sizes() if self._pages.round_uid == group.round_uid else None
        if sizes is not None and sizes != group.world_sizes:
            self._apply(facts.SizesRequested(round_uid=group.round_uid, world_sizes=sizes))
        if self._began == group.round_uid:
            return False
        if (group.after_step or 0) <= going_back.REPEATED_STEPS:  # there is nothing to lose
            return False
        if (found := self._pages.began_after(group.round_uid)) is None:
            return True
        self._began = group.round_uid
        after_step, rank = found
        unsaved = self._pages.unsaved_steps()
        self._apply(
            facts.WorkersBegan(round_uid=group.round_uid, after_step=after_step, local_rank=rank, unsaved_steps=unsaved)
        )
        return False

    def _poll_busy(self, group: WorkerGroup, watch: WatchReason) -> None:
        """Report which workers would lose work if they had to leave their round now."""
        waited_s, loops = self._now() - self._asked_at, self._agent().inprocess.loops
        pages = self._pages.of_workers if self._pages.round_uid == group.round_uid else {}
        if watch is WatchReason.END_PHASES:
            for page in pages.values():
                page.words[Word.PHASE_GATE] = time.monotonic_ns() + GATE_NS
            if waited_s < SETTLE_S:  # a worker that has not seen the gate must be seen in its phase
                return
        pids = self._supervisor.pids()
        readings = {
            rank: page.reading(
                in_loop=loops.get(rank) is LoopPhase.IN, is_halted=process_state(pids.get(rank, 0)) == "T"
            )
            for rank, page in pages.items()
            if rank not in group.ended and (watch is not WatchReason.LEAVE or loops.get(rank) is LoopPhase.IN)
        }
        first_rank = group.assignment.first_rank
        busy = tuple(f"rank {first_rank + rank} {why}" for rank, why in self._busy.update(readings, waited_s).items())
        saves = watch is WatchReason.ANSWER and all_save(readings, has_snapshots=self._agent().trials.has_shards)
        if (watch, busy, saves) != (group.watched, group.busy, group.saves):
            self._apply(facts.WorkersSeen(round_uid=group.round_uid, watch=watch, busy=busy, saves=saves))
