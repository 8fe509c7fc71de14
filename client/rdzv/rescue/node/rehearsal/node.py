"""The launcher of a rehearsal. Each node compares its own ranks, and the nodes agree through the daemon's store."""

from __future__ import annotations

import asyncio
import json
import os
import pickle
import re
import shutil
import signal
import time
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, TypeVar

import msgspec

from rdzv.api.worker import REHEARSAL
from rdzv.compat.swallowed import suppress
from rdzv.net.run_blocking import run_blocking
from rdzv.node.agent import orders
from rdzv.node.agent.model import Assignment, Cause
from rdzv.node.cli.options import Options
from rdzv.node.launcher.launcher import Launcher
from rdzv.node.processes.scratch import PREFIX, Scratch, location
from rdzv.node.processes.spawner_process import SpawnError
from rdzv.rescue.node.active import ActiveRescues
from rdzv.rescue.node.rehearsal import bucket_trial, comparison, verdict
from rdzv.rescue.node.rehearsal.comparison import Difference
from rdzv.rescue.storage.places.folder import OF_REHEARSAL
from rdzv.rescue.worker.budget.spent import Spent
from rdzv.rescue.worker.rehearsal import CHECKPOINT, EPOCH, GAP
from rdzv.rescue.worker.rehearsal.records import PLAN, WRITES, Plan, Take
from rendezvousd.common.alert_kinds import STEPS_ASIDE
from rendezvousd.common.model import HUNG
from rendezvousd.common.text import one_line
from rendezvousd.common.whole_files import write_whole

T = TypeVar("T")

EVENTS = frozenset({CHECKPOINT, EPOCH, GAP})
POLL_S = 0.02
KILLS = 5  # after the first rescue, inside a step, and after each of the events
OTHERS_S = 600.0  # for the other nodes to finish the same step
_NO_RESULT = re.compile(
    rf"^/(dev|proc|sys)/|/(__pycache__|\.cache|\.triton|(torchinductor_|pymp-|{PREFIX})[^/]*)(/|$)|\.(lock|pyc)$"
)


def for_rehearsal(options: Options) -> Options:
    """Return the options of a job that neither joins the real one, nor finds its rescues."""
    return replace(
        options,
        run_id=options.run_id and f"{options.run_id}-rehearsal",
        rdzv_conf=replace(options.rdzv_conf, grow="never"),
        rescue_dir=options.rescue_dir and os.path.join(options.rescue_dir, "rehearsal"),
        rescue_from="",
        rescue_bucket="",
        rehearsed_bucket=options.rescue_bucket,
        rescue_from_bucket="",
        takes_latest=False,
        chain="",
        relative_chain="",
        outage_timeout_s=0.0,
        rescue_command="",
        lineage="",
        continues=False,
        max_restarts=KILLS,
        rescue_inexact=True,
        drain_grace_s=1.0,  # it has nothing to save
        no_retry_exit_codes=frozenset(),
        no_progress_restarts=0,
        on_step_loss="warn",
        chaos=None,
        outcome_file=None,
        on_event="",
        bad_hosts_file="",
    )


class RehearsalNode(Launcher):
    """`run` returns 0 only if the training is the same."""

    def __init__(self, options: Options, environ: Mapping[str, str], *more: Any) -> None:
        try:
            self._scratch = Scratch()
        except OSError as error:
            raise SpawnError(f"--rehearse needs a temporary folder: {error}") from error
        self._folder = Path(self._scratch.path)
        self._seat: Assignment | None = None
        self._before: dict[int, Take] = {}  # by rank: the last rescue, and the steps after it
        self._plan, self._kills = Plan(after=options.rehearse_after), 0
        self._killed_at, self._has_restarted = 0.0, False
        self._passed: verdict.Conclusion | None = None  # so far
        self._events: set[str] = set()  # that this node's workers have seen
        self._verdict: verdict.Conclusion | None = None
        self._costs: list[str] = []
        self._spent: list[list[Spent]] = []  # by round and rank
        self._discarded: set[str] = set()
        super().__init__(options, {**environ, REHEARSAL: self._scratch.path}, *more)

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
        self._console.close()
        text = "\n  ".join(map(one_line, (*found.lines, *self._costs, *self._budget(), written)))
        os.write(1, f"{text}\n".encode(errors="replace"))
        is_own = self._verdict is not None or end.is_outcome
        return msgspec.structs.replace(end, code=int(not found.is_same) if is_own else end.code or 1)

    def _budget(self) -> list[str]:
        return verdict.budget(self._spent, self._options.rescue_budget) if self._costs else []

    def _print_end(self, end: orders.Exit, notes: list[str]) -> None:
        """The job also succeeds if the training differs."""
        super()._print_end(end if end.code else msgspec.structs.replace(end, text="the workers have ended"), notes)

    def _log(self, line: orders.LogLine) -> None:
        if not self._has_restarted or line.text != self._agent.printed.went_back:  # it goes back on purpose
            super()._log(line)

    def _without_comparison(self, end: orders.Exit) -> verdict.Conclusion:
        if end.has_failed and end.cause is not None:
            return self._broken(end.cause)
        if end.code or self._seat is None:
            return verdict.unfinished(end.text if end.code else "this node was a spare")
        return self._passed or verdict.ended_early(self._options.rehearse_after, has_restarted=self._has_restarted)

    def _broken(self, cause: Cause | None) -> verdict.Conclusion:
        """A rank stops when its record is complete, so one that has skipped an update seems to hang."""
        if alert := next((it for it in self._agent.diagnosis.alerts_printed if it.kind == STEPS_ASIDE), None):
            return verdict.steps_aside(alert.text)
        if (seat := self._seat) and cause and cause.failure and cause.failure.kind == HUNG:
            ranks = range(seat.first_rank, seat.first_rank + seat.slots)
            if 0 < len(late := [it for it in ranks if not (self._folder / str(it)).exists()]) < len(ranks):
                return verdict.apart(late)
        return verdict.broken(cause.text if cause else "its nodes have changed", has_restarted=self._has_restarted)

    async def _spawn(self, order: orders.Spawn) -> None:
        seat, first = order.assignment, self._seat or order.assignment
        is_planned = seat.round == 1 + self._kills
        if not is_planned or (seat.first_rank, seat.world_size) != (first.first_rank, first.world_size):
            cause = self._agent.desired_state.cause if self._agent.desired_state else None
            self._give_up(self._broken(None if is_planned else cause))
            return
        self._seat, self._has_restarted = seat, bool(self._kills)
        if self._kills:
            then = self._before[seat.first_rank]
            task: Any = "resume" if self._plan.task == "idle" else "repeat"
            self._plan = Plan(number=self._plan.number + 1, task=task, step=then.step, updates=then.updates)
        self._order(self._plan)
        self._tasks.create_task(self._conduct(seat))
        await super()._spawn(order)

    def _give_up(self, found: verdict.Conclusion) -> None:
        self._verdict = self._verdict or found
        self._parts.drain("the rehearsal is over")

    async def _conduct(self, seat: Assignment) -> None:
        """Give this node's workers their plans, until they are killed or the rehearsal is over."""
        from rdzv.net.store_calls import Declined, NoAnswer  # gRPC is loaded late

        try:
            while (plan := await self._next_plan(seat, await self._takes(seat))) is not None:
                self._order(replace(plan, number=self._plan.number + 1))
                if plan.task != "rescue":
                    return
        except (Declined, NoAnswer) as error:
            self._give_up(verdict.unfinished(f"the nodes cannot exchange their results: {error}"))
            self._order(Plan(number=self._plan.number + 1, task="exit"))

    def _order(self, plan: Plan) -> None:
        self._plan = plan
        write_whole(self._folder / PLAN, json.dumps(vars(plan)).encode())

    async def _takes(self, seat: Assignment) -> dict[int, Take]:
        files = {rank: self._folder / str(rank) for rank in range(seat.first_rank, seat.first_rank + seat.slots)}
        while not all(map(Path.exists, files.values())):  # noqa: ASYNC110  other processes write them
            await asyncio.sleep(POLL_S)
        takes: dict[int, Take] = {rank: pickle.loads(it.read_bytes()) for rank, it in files.items()}
        for it in files.values():
            it.unlink()
        self._events.update(*(it.events for it in takes.values()))
        return takes

    async def _next_plan(self, seat: Assignment, takes: dict[int, Take]) -> Plan | None:
        """None: the workers are killed."""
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

    async def _compare(self, seat: Assignment, takes: dict[int, Take]) -> verdict.Conclusion:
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

    async def _gather(self, seat: Assignment, name: str, mine: list[T], kind: type[T]) -> list[T]:
        """Return the items of all nodes. The job's store has them, because a quicker node may end the round."""
        from rdzv.net.store_calls import caller
        from rendezvousd.v1 import store_pb2 as pb

        desired = self._agent.desired_state
        run_id = (desired and desired.run_id) or self._options.run_id
        scope = pb.Scope(run_id=run_id, job_uid=self._agent.watermark.job_uid, generation=seat.store_generation)
        keys = [f"rdzv/rehearsal/{seat.round}/{name}/{it}" for it in range(seat.group_size)]

        def exchange() -> list[T]:
            call = caller(self._options.arbiter or self._parts.hosted.endpoints, run_id).call
            value = msgspec.json.encode(mine)
            call("Set", pb.SetRequest(scope=scope, key=keys[seat.group_rank], value=value), pb.SetReply, OTHERS_S)
            replies = [call("Get", pb.GetRequest(scope=scope, key=key), pb.GetReply, OTHERS_S) for key in keys]
            return [msgspec.convert(it, kind) for reply in replies for it in json.loads(reply.value)]

        return mine if seat.group_size == 1 else await run_blocking(exchange, within_s=None)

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
