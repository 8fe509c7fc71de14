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
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, TypeVar

import msgspec

from rdzv.net.run_blocking import run_blocking
from rdzv.node.agent import orders
from rdzv.node.agent.model import Assignment, Cause
from rdzv.node.cli.options import Options
from rdzv.node.launcher.launcher import Launcher
from rdzv.node.launcher.rehearsal import comparison, verdict
from rdzv.node.launcher.rehearsal.comparison import Difference
from rdzv.node.processes.scratch import PREFIX, Scratch, location
from rdzv.node.processes.spawner_process import SpawnError
from rdzv.rescue.folder import OF_REHEARSAL
from rdzv.rescue.rehearsal.records import PLAN, RELEASE, WRITES, Take
from rdzv.worker import REHEARSAL
from rendezvousd.common.model import HUNG
from rendezvousd.common.text import one_line

T = TypeVar("T")

POLL_S = 0.02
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
        rescue_command="",
        lineage="",
        continues=False,
        max_restarts=1,
        drain_grace_s=1.0,  # it has nothing to save
        no_retry_exit_codes=frozenset(),
        no_progress_restarts=0,
        on_step_loss="warn",
        chaos=None,
        outcome_file=None,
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
        self._before: dict[int, Take] = {}  # by rank, of the first round
        self._killed_at, self._has_restarted = 0.0, False
        self._verdict: verdict.Verdict | None = None
        self._costs: list[str] = []
        self._discarded: set[str] = set()
        super().__init__(options, {**environ, REHEARSAL: self._scratch.path}, *more)

    async def run(self) -> orders.Exit:
        try:
            end = await super().run()
            written = verdict.written(self._written())
        finally:
            self._scratch.remove()
        found = self._verdict or self._without_comparison(end)
        self._console.close()
        text = "\n  ".join(map(one_line, (*found.lines, *self._costs, written)))
        os.write(1, f"{text}\n".encode(errors="replace"))
        is_own = self._verdict is not None or end.is_outcome
        return msgspec.structs.replace(end, code=int(not found.is_same) if is_own else end.code or 1)

    def _print_end(self, end: orders.Exit, notes: list[str]) -> None:
        """The job also succeeds if the training differs."""
        super()._print_end(end if end.code else msgspec.structs.replace(end, text="the workers have ended"), notes)

    def _log(self, line: orders.LogLine) -> None:
        if not self._has_restarted or line.text != self._agent.went_back_printed:  # it goes back on purpose
            super()._log(line)

    def _without_comparison(self, end: orders.Exit) -> verdict.Verdict:
        if end.has_failed and end.cause is not None:
            return self._broken(end.cause)
        if end.code or self._seat is None:
            return verdict.unfinished(end.text if end.code else "this node was a spare")
        return verdict.ended_early(self._options.rehearse_after, has_restarted=self._has_restarted)

    def _broken(self, cause: Cause | None) -> verdict.Verdict:
        """A rank stops when its record is complete, so one that has skipped an update seems to hang."""
        if (seat := self._seat) and cause and cause.failure and cause.failure.kind == HUNG:
            ranks = range(seat.first_rank, seat.first_rank + seat.slots)
            if 0 < len(late := [it for it in ranks if not (self._folder / str(it)).exists()]) < len(ranks):
                return verdict.apart(late)
        return verdict.broken(cause.text if cause else "its nodes have changed", has_restarted=self._has_restarted)

    async def _spawn(self, order: orders.Spawn) -> None:
        seat, first = order.assignment, self._seat or order.assignment
        is_planned = seat.round == 1 + bool(self._before)
        if not is_planned or (seat.first_rank, seat.world_size) != (first.first_rank, first.world_size):
            cause = self._agent.desired_state.cause if self._agent.desired_state else None
            self._give_up(self._broken(None if is_planned else cause))
            return
        self._seat, self._has_restarted, then = seat, bool(self._before), self._before.get(seat.first_rank, Take())
        plan = {"after": self._options.rehearse_after, "resumes": self._has_restarted}
        (self._folder / PLAN).write_text(json.dumps(plan | {"step": then.step, "updates": then.updates}))
        self._tasks.create_task(self._conduct(seat))
        await super()._spawn(order)

    def _give_up(self, found: verdict.Verdict) -> None:
        self._verdict = self._verdict or found
        self._drain("the rehearsal is over")

    async def _conduct(self, seat: Assignment) -> None:
        """Wait for the records of this node's workers, and end their round."""
        from rdzv.net.store_calls import Declined, NoAnswer  # gRPC is loaded late

        files = {rank: self._folder / str(rank) for rank in range(seat.first_rank, seat.first_rank + seat.slots)}
        while not all(map(Path.exists, files.values())):  # noqa: ASYNC110  other processes write them
            await asyncio.sleep(POLL_S)
        takes: dict[int, Take] = {rank: pickle.loads(it.read_bytes()) for rank, it in files.items()}
        for it in files.values():
            it.unlink()
        try:
            if self._before:
                self._verdict = await self._compare(seat, takes)
            elif await self._kill(seat, takes):
                return
        except (Declined, NoAnswer) as error:
            self._give_up(verdict.unfinished(f"the nodes cannot exchange their results: {error}"))
        (self._folder / RELEASE).touch()

    async def _kill(self, seat: Assignment, takes: dict[int, Take]) -> bool:
        """Kill the workers when all nodes have their records. Return False if there is no rescue."""
        self._before, self._killed_at = takes, time.monotonic()  # now, because a quicker node may end the round
        if problem := max(await self._gather(seat, "saved", [str(it.problem) for it in takes.values()], str)):
            self._verdict = verdict.without_rescue(problem)
        elif not self._has_restarted:
            self._inform("rehearsal: the steps after the rescue are recorded; killing the workers")
            self._supervisor.signal(signal.SIGKILL)
        return not problem

    async def _compare(self, seat: Assignment, takes: dict[int, Take]) -> verdict.Verdict:
        pairs = {rank: (self._before[rank], it) for rank, it in takes.items()}
        then, now = pairs[seat.first_rank]
        self._costs = [verdict.costs(then, now, self._killed_at)]
        rounded = list(filter(None, (comparison.rounding(*pair) for pair in pairs.values())))
        at, gap = min(await self._gather(seat, "rounding", rounded, tuple[int, float]), default=(None, None))
        mine = [it for rank, pair in pairs.items() if (it := comparison.first_difference(rank, *pair, at))]
        if found := await self._gather(seat, "differences", sorted(mine, key=lambda it: it.order)[:1], Difference):
            return verdict.differs(min(found, key=lambda it: it.order), then, now.step)
        return verdict.same(then, seat.world_size, gap, comparison.harmless(then, now, is_exact=at is None))

    async def _gather(self, seat: Assignment, name: str, mine: list[T], kind: type[T]) -> list[T]:
        """Return the items of all nodes. The job's store has them, because a quicker node may end the round."""
        from rdzv.net.store_calls import caller
        from rendezvousd.v1 import store_pb2 as pb

        desired = self._agent.desired_state
        run_id = (desired and desired.run_id) or self._options.run_id
        scope = pb.Scope(run_id=run_id, job_uid=self._agent.watermark.job_uid, generation=seat.store_generation)
        keys = [f"rdzv/rehearsal/{name}/{it}" for it in range(seat.group_size)]

        def exchange() -> list[T]:
            call, value = caller(self._options.arbiter or self._endpoints, run_id).call, msgspec.json.encode(mine)
            call("Set", pb.SetRequest(scope=scope, key=keys[seat.group_rank], value=value), pb.SetReply, OTHERS_S)
            replies = [call("Get", pb.GetRequest(scope=scope, key=key), pb.GetReply, OTHERS_S) for key in keys]
            return [msgspec.convert(it, kind) for reply in replies for it in json.loads(reply.value)]

        return mine if seat.group_size == 1 else await run_blocking(exchange, within_s=None)

    async def _end_rescues(self) -> list[str]:
        if self._workers is not None and self._seat is not None:
            self._discarded = await self._workers.rescues.discard()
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
