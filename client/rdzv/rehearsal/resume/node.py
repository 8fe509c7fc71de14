"""The launcher of a rehearsal of a script's own resume."""

from __future__ import annotations

import asyncio
import functools
import os
import time
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from rdzv.api.checkpoints import latest, names, record
from rdzv.compat.swallowed import suppress
from rdzv.net.run_blocking import run_blocking
from rdzv.node.agent import orders
from rdzv.node.agent.model import Assignment
from rdzv.node.cli.options import Options
from rdzv.node.launcher.worker_env import SAVE_HOOKS, worker_hooks
from rdzv.rehearsal import conclusion
from rdzv.rehearsal.conclusion import Conclusion
from rdzv.rehearsal.node import POLL_S, Conductor, apart
from rdzv.rehearsal.resume import losses, verdict
from rdzv.rehearsal.resume.losses import Blur, Loss, Pair
from rdzv.rehearsal.resume.records import REFUSAL, Plan, Take
from rendezvousd.common.checkpoints import Checkpoint, Checkpoints
from rendezvousd.common.text import one_line

REQUEST_AFTER = 5  # steps, so that the optimizer and the place in the data have something to lose
REMIND_S = 60.0


def for_rehearsal(options: Options) -> Options:
    return replace(apart(options, 1), counts_steps=True, reports_steps=False, step_pattern="")


def obstacle(options: Options, environ: Mapping[str, str]) -> str:
    """Return why the rehearsal must not start, for people. Empty: it may. Blocks."""
    if SAVE_HOOKS[0] not in worker_hooks(options, environ):
        return "--rehearse-resume needs a Python script or module, because it watches its steps"
    if not options.checkpoint_dir:
        return ""
    folder, cure = Path(options.checkpoint_dir), "give the rehearsal and its script another folder"
    try:
        own = [folder / it.path for job in record.read(folder, lambda _: None) for it in job.saves]
        found = latest.choose(folder, latest.Search(may_repair=False, own=own, needs_path=False))
    except names.Ambiguous:
        return one_line(f"--checkpoint-dir={folder} has checkpoints; {cure}")
    except OSError as error:
        return one_line(f"--checkpoint-dir={folder} cannot be read: {error.strerror}")
    return "" if found is None else one_line(f"--checkpoint-dir has the checkpoint {found.path}; {cure}")


class ResumeRehearsal(Conductor[Plan]):
    def __init__(self, options: Options, environ: Mapping[str, str], *more: Any) -> None:
        self._before: dict[int, Take] = {}  # by rank
        self._saved: Checkpoint | None = None  # from which the second round must resume
        self._last = 0  # the mark of the last recorded step
        self._killed_at = self._spawned_at = 0.0
        self._costs: list[str] = []
        super().__init__(Plan(began_ns=time.time_ns(), first=options.rehearse_after), options, environ, *more)

    async def run(self) -> orders.Exit:
        try:
            end = await super().run()
            found = self._verdict or self._without_comparison(end)
        finally:
            self._scratch.remove()
        return self._conclude(end, found, (*self._costs, verdict.left(_existing(self._known()))))

    def _known(self) -> Checkpoints:
        return self._agent.remembered.checkpoints.merge(self._parts.saves.own)

    def _refusal(self) -> str:
        path = self._folder / REFUSAL
        return os.fsdecode(path.read_bytes()) if path.exists() else ""

    def _without_comparison(self, end: orders.Exit) -> Conclusion:
        if reason := self._refusal():
            return verdict.refused(reason)
        if end.has_failed and end.cause is not None:
            cause = end.cause.text
            return verdict.resume_fails(cause) if self._has_restarted else conclusion.broken(cause, has_restarted=False)
        if end.code or self._seat is None:
            return conclusion.unfinished(end.text if end.code else "this node was a spare")
        return verdict.ended(self._known().newest, has_restarted=self._has_restarted)

    async def _spawn(self, order: orders.Spawn) -> None:
        seat = order.assignment
        if not self._is_planned(seat):
            self._tasks.create_task(self._explain(seat))
            return
        self._seat, self._has_restarted, self._spawned_at = seat, bool(self._kills), time.monotonic()
        if self._saved is not None:
            last = self._last - self._saved.mark
            self._plan = Plan(task="repeat", number=self._plan.number, began_ns=self._plan.began_ns, last=last)
        self._order(self._plan)
        self._tasks.create_task(self._conduct(seat))
        await super()._spawn(order)

    async def _explain(self, seat: Assignment) -> None:
        """End the rehearsal in a round that it has not planned. A worker of another node may have refused to go on."""
        from rdzv.net.store_calls import Declined, NoAnswer

        reasons = [self._refusal()]
        with suppress(Declined, NoAnswer):
            reasons = await self._gather(seat, "refusals", reasons, str)
        cause = self._agent.desired_state.cause if self._agent.desired_state else None
        broken = conclusion.broken(cause.text if cause else "its nodes have changed", has_restarted=self._has_restarted)
        self._give_up(verdict.refused(max(reasons)) if any(reasons) else broken)

    async def _give_plans(self, seat: Assignment) -> None:
        if self._saved is not None:
            takes = await self._recordings(seat)
            await self._settled()
            self._verdict = await self._compare(seat, takes, self._saved)
            self._order(Plan(task="exit"))
            return
        self._inform("rehearsal: training until the first checkpoint")
        waiting = self._tasks.create_task(self._await_save(seat))
        while (saved := await self._next_checkpoint(seat)) is None:
            self._order(self._plan)
        waiting.cancel()
        self._saved, self._killed_at, self._kills = saved, time.monotonic(), 1
        victim = seat.world_size - 1
        self._inform(f"rehearsal: the steps after {one_line(saved.path)} are recorded; killing rank {victim}")
        # No node may kill before all expect the next round.
        await self._gather(seat, "ready", [], str)
        self._order(replace(self._plan, task="idle", victim=victim))

    async def _await_save(self, seat: Assignment) -> None:
        """Ask a trainer that can for a checkpoint, or else say from time to time that none has come."""
        remind_at, may_ask = time.monotonic() + REMIND_S, seat.group_rank == 0
        while self._seat is seat:
            await asyncio.sleep(POLL_S)
            saves = self._parts.saves
            if may_ask and saves.steps >= max(REQUEST_AFTER, self._plan.first) and not saves.requests.obstacle:
                may_ask = False
                if self._known().newest is None or self._plan.first:
                    self._inform("rehearsal: asking the trainer for a checkpoint")
                    saves.requests.signalled()
            if time.monotonic() >= remind_at:
                remind_at += REMIND_S
                self._inform(f"rehearsal: still waiting for the first checkpoint, after {saves.steps} steps")

    async def _settled(self) -> None:
        while not self._parts.saves.is_settled:  # noqa: ASYNC110  the workers write
            await asyncio.sleep(POLL_S)

    async def _next_checkpoint(self, seat: Assignment) -> Checkpoint | None:
        """Return the one that all ranks have recorded steps after. None: they have saved something else."""
        self._before = await self._recordings(seat)
        await self._settled()
        nodes = await self._gather(seat, f"saves/{self._plan.number}", [self._parts.saves.own], Checkpoints)
        saved = functools.reduce(Checkpoints.merge, nodes).newest
        marks = [max(it.mark for it in take.steps if it.follows_save) for take in self._before.values()]
        if saved is None or not max(1, self._plan.first) <= saved.mark <= max(marks):
            return None
        self._last = max(take.steps[-1].mark for take in self._before.values())
        size = await run_blocking(functools.partial(_size, self._known(), saved), within_s=None)
        costs = await self._gather(seat, "costs", [(self._parts.saves.last_save_s, size)], tuple[float, int])
        self._costs = [verdict.of_save(max(it[0] for it in costs), max(it[1] for it in costs))]
        return saved

    async def _compare(self, seat: Assignment, takes: dict[int, Take], saved: Checkpoint) -> Conclusion:
        first = takes[seat.first_rank].steps[0]
        began_at = first.began_at or first.at
        parts = self._spawned_at - self._killed_at, began_at - self._spawned_at, first.at - began_at
        self._costs.append(verdict.of_restart(*parts))
        pairs = [losses.pair(rank, self._before[rank], it, saved.mark) for rank, it in takes.items()]
        blurs = await self._gather(seat, "blurs", list(filter(None, map(losses.blur, pairs))), Blur)
        blurred = min(blurs, key=lambda it: (it.later, it.rounding is not None, it.rank), default=None)
        mine = [self._by_loads(seat, loss) for it in pairs for loss in losses.of_rank(it, blurred)]
        found = losses.causes(await self._gather(seat, "losses", mine, Loss))
        seen = await self._gather(seat, "seen", [_seen(pairs, blurred)], verdict.Seen)
        if found and losses.is_undecided(found, blurred):
            return verdict.saved_late(found[0])
        if found:
            return verdict.of_losses(found, saved, seen, has_arguments=bool(self._options.resume_args))
        return verdict.passed(saved, blurred, seen)

    def _by_loads(self, seat: Assignment, loss: Loss) -> Loss:
        """Return another cause for lost weights if the rank has loaded none."""
        if loss.cause != "weights":
            return loss
        loads = self._parts.saves.loads_of(loss.rank - seat.first_rank)
        failures = [it for it in loads if it.kind == "unloadable"]
        if failure := next((it for it in failures if os.path.exists(it.path)), None):
            return replace(loss, cause="failed load", name=failure.path, values=failure.error)
        if self._known().opened_round >= seat.round:
            return loss
        return replace(loss, cause="no load", name=failures[-1].path if failures else "")


def _seen(pairs: list[Pair], blurred: Blur | None) -> verdict.Seen:
    rank, generators = next(((it.rank, lost) for it in pairs if (lost := losses.lost_generators(it))), (0, []))
    return verdict.Seen(
        steps=min(len(set(map(it.later, range(len(it.then.steps))))) for it in pairs),
        has_inputs=all(any(it.then.steps[0].inputs) for it in pairs),
        generators=tuple(generators),
        rank=rank,
        variables=tuple(losses.without_effect(pairs[0], blurred)),
        is_lightning=losses.is_lightning(pairs[0]),
        has_late_plateau=bool(losses.late_plateaus(pairs[0])),
    )


def _existing(known: Checkpoints) -> list[str]:
    paths = [it.path for it in known.saved if not it.is_torn and os.path.lexists(it.path)]
    return [it.removeprefix(f"{os.getcwd()}/") for it in paths]


def _size(known: Checkpoints, saved: Checkpoint) -> int:
    """Return the bytes of all that was saved with this checkpoint, as far as this node sees it. Blocks."""
    files: set[Path] = set()
    for path in {Path(it.path) for it in (saved, *known.saved) if it.mark == saved.mark}:
        with suppress(OSError):
            alike = [
                it for it in path.parent.iterdir() if names.without_ranks(it.name) == names.without_ranks(path.name)
            ]
            files.update(*([it, *it.rglob("*")] for it in alike))
    return sum(it.stat().st_size for it in files if it.is_file())
