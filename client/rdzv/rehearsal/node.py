"""The launcher of a rehearsal. Each node compares its own ranks, and the nodes agree through the daemon's store."""

from __future__ import annotations

import asyncio
import json
import os
import pickle
from collections.abc import Iterable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, Generic, TypeVar

import msgspec

from rdzv.api.worker import REHEARSAL
from rdzv.net.run_blocking import run_blocking
from rdzv.node.agent import orders
from rdzv.node.agent.model import Assignment
from rdzv.node.cli.options import Options
from rdzv.node.launcher.launcher import Launcher
from rdzv.node.processes.scratch import Scratch
from rdzv.node.processes.spawner_process import SpawnError
from rdzv.rehearsal import conclusion
from rdzv.rehearsal.conclusion import Conclusion
from rdzv.rehearsal.records import PLAN, BasePlan
from rendezvousd.common.text import one_line
from rendezvousd.common.whole_files import write_whole

T = TypeVar("T")
P = TypeVar("P", bound=BasePlan)

POLL_S = 0.02
OTHERS_S = 600.0  # for the other nodes to finish the same step


def apart(options: Options, kills: int) -> Options:
    """Return the options of a job that does not join the real one, and leaves no result in its name."""
    return replace(
        options,
        run_id=options.run_id and f"{options.run_id}-rehearsal",
        rdzv_conf=replace(options.rdzv_conf, grow="never"),
        outage_timeout_s=0.0,
        max_restarts=kills,
        drain_grace_s=1.0,  # it has nothing to save
        no_retry_exit_codes=frozenset(),
        no_progress_restarts=0,
        on_step_loss="warn",
        chaos=None,
        outcome_file=None,
        on_event="",
        bad_hosts_file="",
    )


class Conductor(Launcher, Generic[P]):
    """The base of a launcher whose `run` returns 0 only if the rehearsal has passed."""

    def __init__(self, plan: P, options: Options, environ: Mapping[str, str], *more: Any) -> None:
        try:
            self._scratch = Scratch()
        except OSError as error:
            raise SpawnError(f"a rehearsal needs a temporary folder: {error}") from error
        self._folder = Path(self._scratch.path)
        self._seat: Assignment | None = None
        self._plan, self._kills, self._has_restarted = plan, 0, False
        self._verdict: Conclusion | None = None
        super().__init__(options, {**environ, REHEARSAL: self._scratch.path}, *more)

    def _conclude(self, end: orders.Exit, found: Conclusion, more: Iterable[str]) -> orders.Exit:
        """Print the verdict, and return the end with its code."""
        self._console.close()
        text = "\n  ".join(map(one_line, (*found.lines, *more)))
        os.write(1, f"{text}\n".encode(errors="replace"))
        is_own = self._verdict is not None or end.is_outcome
        return msgspec.structs.replace(end, code=int(not found.is_same) if is_own else end.code or 1)

    def _print_end(self, end: orders.Exit, notes: list[str]) -> None:
        """The job also succeeds if the training differs."""
        super()._print_end(end if end.code else msgspec.structs.replace(end, text="the workers have ended"), notes)

    def _log(self, line: orders.LogLine) -> None:
        if not self._has_restarted or line.text != self._agent.printed.went_back:  # it goes back on purpose
            super()._log(line)

    def _is_planned(self, seat: Assignment) -> bool:
        """Return whether this round follows from the kills, and has the ranks of the first one."""
        first = self._seat or seat
        is_alike = (seat.first_rank, seat.world_size) == (first.first_rank, first.world_size)
        return is_alike and seat.round == 1 + self._kills

    def _give_up(self, found: Conclusion) -> None:
        self._verdict = self._verdict or found
        self._parts.drain("the rehearsal is over")

    async def _conduct(self, seat: Assignment) -> None:
        from rdzv.net.store_calls import Declined, NoAnswer  # gRPC is loaded late

        try:
            await self._give_plans(seat)
        except (Declined, NoAnswer) as error:
            self._give_up(conclusion.unfinished(f"the nodes cannot exchange their results: {error}"))
            self._order(replace(self._plan, task="exit"))

    async def _give_plans(self, seat: Assignment) -> None:
        """Give this node's workers their plans, until they are killed or the rehearsal is over."""
        raise NotImplementedError

    def _order(self, plan: P) -> None:
        self._plan = replace(plan, number=self._plan.number + 1)
        write_whole(self._folder / PLAN, json.dumps(vars(self._plan)).encode())

    async def _recordings(self, seat: Assignment) -> dict[int, Any]:
        """Wait for those of this node's ranks."""
        files = {rank: self._folder / str(rank) for rank in range(seat.first_rank, seat.first_rank + seat.slots)}
        while not all(map(Path.exists, files.values())):  # noqa: ASYNC110  other processes write them
            await asyncio.sleep(POLL_S)
        found = {rank: pickle.loads(it.read_bytes()) for rank, it in files.items()}
        for it in files.values():
            it.unlink()
        return found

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
            value = json.dumps(msgspec.to_builtins(mine)).encode()  # msgspec writes no path that is not UTF-8
            call("Set", pb.SetRequest(scope=scope, key=keys[seat.group_rank], value=value), pb.SetReply, OTHERS_S)
            replies = [call("Get", pb.GetRequest(scope=scope, key=key), pb.GetReply, OTHERS_S) for key in keys]
            return [msgspec.convert(it, kind) for reply in replies for it in json.loads(reply.value)]

        return mine if seat.group_size == 1 else await run_blocking(exchange, within_s=None)
