"""The launcher of a rehearsal of rescues."""

from __future__ import annotations

import asyncio
import os
import re
import shutil
import signal
import time
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from rdzv.compat.swallowed import suppress
from rdzv.node.agent import orders
from rdzv.node.agent.model import Assignment, Cause
from rdzv.node.cli.options import Options
from rdzv.node.processes.scratch import PREFIX, location
from rdzv.rehearsal import comparison, conclusion
from rdzv.rehearsal.comparison import Difference
from rdzv.rehearsal.conclusion import Conclusion
from rdzv.rehearsal.node import Conductor, apart
from rdzv.rescue.node.active import ActiveRescues
from rdzv.rescue.node.rehearsal import bucket_trial, verdict
from rdzv.rescue.storage.places.folder import OF_REHEARSAL
from rdzv.rescue.worker.budget.spent import Spent
from rdzv.rescue.worker.rehearsal import CHECKPOINT, EPOCH, GAP
from rdzv.rescue.worker.rehearsal.records import WRITES, Plan, Take
from rendezvousd.common.alert_kinds import STEPS_ASIDE
from rendezvousd.common.model import HUNG

EVENTS = frozenset({CHECKPOINT, EPOCH, GAP})
KILLS = 5  # after the first rescue, inside a step, and after each of the events
_NO_RESULT = re.compile(
    rf"^/(dev|proc|sys)/|/(__pycache__|\.cache|\.triton|(torchinductor_|pymp-|{PREFIX})[^/]*)(/|$)|\.(lock|pyc)$"
)


def for_rehearsal(options: Options) -> Options:
    """Return the options of a job that neither joins the real one, nor finds its rescues."""
    return replace(
        apart(options, KILLS),
        rescue_dir=options.rescue_dir and os.path.join(options.rescue_dir, "rehearsal"),
        rescue_from="",
        rescue_bucket="",
        rehearsed_bucket=options.rescue_bucket,
        rescue_from_bucket="",
        takes_latest=False,
        chain="",
        relative_chain="",
        rescue_command="",
        lineage="",
        continues=False,
        rescue_inexact=True,
    )


class RehearsalNode(Conductor[Plan]):
    def __init__(self, options: Options, environ: Mapping[str, str], *more: Any) -> None:
        self._before: dict[int, Take] = {}  # by rank: the last rescue, and the steps after it
        self._killed_at = 0.0
        self._passed: Conclusion | None = None  # so far
        self._events: set[str] = set()  # that this node's workers have seen
        self._costs: list[str] = []
        self._spent: list[list[Spent]] = []  # by round and rank
        self._discarded: set[str] = set()
        super().__init__(Plan(after=options.rehearse_after), options, environ, *more)

    async def run(self) -> orders.Exit:
        bucket = self._options.rehearsed_bucket
        trial = asyncio.ensure_future(bucket_trial.run(bucket)) if bucket else None
        try:
            end = await super().run()
            written = verdict.written(self._written())
        finally:
            self._scratch.remove()
        found = self._verdict or self._without_comparison(end)
        if trial is not None and (trial.done() or found.is_same):
            found = verdict.with_bucket(found, bucket, await trial)
        return self._conclude(end, found, (*self._costs, *self._budget(), written))

    def _budget(self) -> list[str]:
        return verdict.budget(self._spent, self._options.rescue_budget) if self._costs else []

    def _without_comparison(self, end: orders.Exit) -> Conclusion:
        if end.has_failed and end.cause is not None:
            return self._broken(end.cause)
        if end.code or self._seat is None:
            return conclusion.unfinished(end.text if end.code else "this node was a spare")
        return self._passed or verdict.ended_early(self._options.rehearse_after, has_restarted=self._has_restarted)

    def _broken(self, cause: Cause | None) -> Conclusion:
        """A rank stops when its record is complete, so one that has skipped an update seems to hang."""
        if alert := next((it for it in self._agent.diagnosis.alerts_printed if it.kind == STEPS_ASIDE), None):
            return verdict.steps_aside(alert.text)
        if (seat := self._seat) and cause and cause.failure and cause.failure.kind == HUNG:
            ranks = range(seat.first_rank, seat.first_rank + seat.slots)
            if 0 < len(late := [it for it in ranks if not (self._folder / str(it)).exists()]) < len(ranks):
                return verdict.apart(late)
        return conclusion.broken(cause.text if cause else "its nodes have changed", has_restarted=self._has_restarted)

    async def _spawn(self, order: orders.Spawn) -> None:
        if not self._is_planned(seat := order.assignment):
            cause = self._agent.desired_state.cause if self._agent.desired_state else None
            self._give_up(self._broken(None if seat.round == 1 + self._kills else cause))
            return
        self._seat, self._has_restarted = seat, bool(self._kills)
        if self._kills:
            then = self._before[seat.first_rank]
            task: Any = "resume" if self._plan.task == "idle" else "repeat"
            self._plan = Plan(task=task, step=then.step, updates=then.updates)
        self._order(self._plan)
        self._tasks.create_task(self._conduct(seat))
        await super()._spawn(order)

    async def _give_plans(self, seat: Assignment) -> None:
        while (plan := await self._next_plan(seat, await self._recordings(seat))) is not None:
            self._order(plan)
            if plan.task != "rescue":
                return

    async def _next_plan(self, seat: Assignment, takes: dict[int, Take]) -> Plan | None:
        """None: the workers are killed."""
        self._events.update(*(it.events for it in takes.values()))
        if self._plan.task == "rescue":
            return await self._kill_all(seat, takes)
        then, now, is_first = self._before[seat.first_rank], takes[seat.first_rank], self._passed is None
        if self._plan.task == "resume":
            assert self._passed is not None
            found = verdict.after_kill(self._passed, then, now, seat.world_size)
        else:
            self._kills += is_first  # now, because a quicker node may end the round
            self._plan = replace(self._plan, task="idle") if is_first else self._plan
            found = await self._compare(seat, takes)
        if not found.is_same:
            self._verdict = self._passed if found.is_open and self._passed else found
            return Plan(task="exit")
        self._passed = found
        if is_first:
            return self._kill_one(seat, takes)
        events = EVENTS - {GAP} if self._options.rescue_interval_s == 0 else EVENTS
        if then.style != "point" and (awaited := tuple(sorted(events - then.passed))):
            return Plan(awaited=awaited, seen=tuple(self._events & EVENTS))
        self._verdict = found
        return Plan(task="exit")

    async def _kill_all(self, seat: Assignment, takes: dict[int, Take]) -> Plan | None:
        """Kill the workers when all nodes have their records, unless there is no rescue."""
        self._before, self._killed_at, self._kills = takes, time.monotonic(), self._kills + 1  # as above
        self._spent.append([it.spent for it in takes.values()])
        if problem := max(await self._gather(seat, "saved", [str(it.problem) for it in takes.values()], str)):
            self._verdict = self._passed if problem == "nothing new" else verdict.without_rescue(problem)
            return Plan(task="exit")
        if self._seat is seat:
            self._inform("rehearsal: the steps after the rescue are recorded; killing the workers")
            self._parts.supervisor.signal(signal.SIGKILL)
        return None

    def _kill_one(self, seat: Assignment, takes: dict[int, Take]) -> Plan | None:
        """The workers wait inside a step. The others go on from there, as at a real failure."""
        if self._seat is not seat:
            return None
        if seat.world_size - 1 in takes:
            self._inform(f"rehearsal: the steps are the same; killing rank {seat.world_size - 1} inside a step")
        return Plan(task="idle", victim=seat.world_size - 1)

    async def _compare(self, seat: Assignment, takes: dict[int, Take]) -> Conclusion:
        pairs = {rank: (self._before[rank], it) for rank, it in takes.items()}
        then, now = pairs[seat.first_rank]
        covered = verdict.of_cover(then, has_bucket=bool(self._options.rehearsed_bucket))
        self._costs = self._costs or [*covered, verdict.costs(then, now, self._killed_at)]
        rounded = list(filter(None, (comparison.rounding(*pair) for pair in pairs.values())))
        at, gap = min(await self._gather(seat, "rounding", rounded, tuple[int, float]), default=(None, None))
        mine = [it for rank, pair in pairs.items() if (it := comparison.first_difference(rank, *pair, at))]
        if found := await self._gather(seat, "differences", sorted(mine, key=lambda it: it.order)[:1], Difference):
            return verdict.differs(min(found, key=lambda it: it.order), then, now.step)
        if self._passed is not None:
            return verdict.also_same(self._passed, then)
        return verdict.same(then, seat.world_size, gap, comparison.harmless(then, now, is_exact=at is None))

    async def _end_rescues(self) -> list[str]:
        if self._parts.workers is not None and self._seat is not None:
            assert isinstance(self._parts.workers.rescues, ActiveRescues)
            self._discarded = await self._parts.workers.rescues.discard()
            with suppress(OSError):
                os.rmdir(self._options.rescue_dir)
        return []

    def _written(self) -> list[str]:
        """Return the files that the script has left. A new folder stands for its files."""
        log = self._folder / WRITES
        noted = set(os.fsdecode(log.read_bytes()).split("\0")) - self._discarded if log.exists() else set()
        for it in noted:  # a trainer's worker would have removed this at its end
            if it.startswith(os.path.join(location(), "rdzv-rescue-")):
                shutil.rmtree(it, ignore_errors=True)
        paths = {Path(it) for it in noted if os.path.lexists(it) and not _NO_RESULT.search(it)}
        paths = {it for it in paths if not any(part.endswith(OF_REHEARSAL) for part in it.parts)}
        with suppress(OSError):
            paths = {it for it in paths if not it.is_dir() or any(it.iterdir())}
        return sorted(str(it).removeprefix(f"{os.getcwd()}/") for it in paths if paths.isdisjoint(it.parents))
