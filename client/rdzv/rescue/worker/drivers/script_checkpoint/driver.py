"""Follow a hand-written loop from one `rdzv.rescue_point()` to the next. There is no replayed step, because the
script's own code resumes."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any, Protocol

import torch
from torch.nn import Module
from torch.optim.optimizer import register_optimizer_step_pre_hook

from rdzv.api import reporting, stopping
from rdzv.page import sigterm
from rdzv.page.layout import RESCUE
from rdzv.rescue.worker import launcher_link, rehearsal, run
from rdzv.rescue.worker.drivers import meeting
from rdzv.rescue.worker.drivers.evaluations import Evaluations
from rdzv.rescue.worker.drivers.script_checkpoint import offer
from rdzv.rescue.worker.drivers.script_checkpoint.continuation import PointCounters
from rdzv.rescue.worker.guards import last_weights, replicas, unseen_updates
from rdzv.rescue.worker.guards.non_finite import Guarded, NonFiniteGuard
from rdzv.rescue.worker.guards.reductions import Reductions
from rdzv.rescue.worker.guards.replicas import ReplicaVote
from rdzv.rescue.worker.process.watch import ProcessWatch
from rdzv.rescue.worker.stores.store import Store
from rdzv.state import exchange, finite
from rdzv.state.changes import is_audit
from rdzv.state.errors import Refused

MEET_S = 30.0  # for all ranks to reach their first rescue point


class ScriptCheckpoint(Protocol):
    """The script's own kind of checkpoint. All ranks get the same calls, and Refused is raised on all of them."""

    has_updated: bool  # since the last `offer`; otherwise the script only accumulates gradients
    replica: Module | None  # the model, if each rank has all of it

    def take(self, state: Any, values: dict[str, Any]) -> PointCounters | None:
        """Take the arguments of a rescue point, and return their counters. None: they are of another training."""

    def on_device(self) -> AbstractContextManager[object]: ...

    def begin(self, target: Path, position: PointCounters, stack: ExitStack, *, follows: bool) -> Store:
        """`follows`: this process has trained another model before."""

    def before_step(self, optimizer: Any, args: tuple[Any, ...], options: dict[str, Any]) -> Any:
        """A hook before the step of any optimizer."""

    def offer(self, target: Path, position: PointCounters, vote: ReplicaVote | None, *, stops: bool) -> None:
        """Give the store the state of this moment, if there was an update. `stops`: `save` follows. With a `vote`,
        compare the replicas too."""

    def save(self, target: Path, position: PointCounters) -> None:
        """Save that state for a drain."""


class PointDriver:
    """The rescue points of one training."""

    def __init__(self, kind: ScriptCheckpoint, target: Path, position: PointCounters, *, follows: bool) -> None:
        self.kind, self._stack, self._stops = kind, ExitStack(), stopping.StopCaller(stopping.calls() if follows else 0)
        self._store: Store | None = None
        self._vote, self._steps = ReplicaVote(), 0
        self._reductions = Reductions()
        try:
            if obstacle := exchange.obstacle():
                raise Refused(obstacle)  # noqa: TRY301
            if launcher_link.has_joined() or not all_ranks_come():
                offer.withdraw()
                raise Refused(  # noqa: TRY301
                    launcher_link.UNEVEN if launcher_link.has_joined() else "not all ranks call rdzv.rescue_point()"
                )
            while run.before_next:
                run.before_next.pop()()
            self._store = kind.begin(target, position, self._stack, follows=follows)
        except Refused as why:
            self.close()
            launcher_link.name_obstacle(str(why))
        self._evaluations = Evaluations(self._stack)
        if self._store is None:
            return

        def before_step(optimizer: Any, args: tuple[Any, ...], options: dict[str, Any]) -> Any:
            if finite.is_capturing():
                return None
            if kind.replica is not None and len(args) == 1 and not options:  # a closure would make other gradients
                sentinel.look_ahead()
            return kind.before_step(optimizer, args, options)

        self._stack.callback(register_optimizer_step_pre_hook(torch.compiler.disable(before_step)).remove)
        self._stack.callback(self._store.close)
        self._reductions.find(kind.replica)
        self._process = ProcessWatch(self._store.folder)
        self._step = position.step or 0  # the last finished one
        guarded = Guarded(model=kind.replica, step=lambda: self._step + 1, store=lambda: self._store)
        sentinel = NonFiniteGuard(replace(guarded, writes=self._vote.writes))
        self._stack.callback(sentinel.close)
        if sentinel.retries and not follows and (spoiled := last_weights.spoiled()):  # as in a retry
            sentinel.refuse(self._step, spoiled, is_untouched=False)

    def reach(self, target: Path, position: PointCounters) -> None:
        """Make the state of this moment the one that a rescue saves. Raises SystemExit in a drain."""
        store = self._store
        self._evaluations.next_iteration()
        self._give_up_if_captured()
        self._close_if_unreduced()
        is_step = store is not None and store.is_armed and self.kind.has_updated
        if store is not None:
            self._step = self._step + 1 if position.step is None else position.step
        stops = is_step and self._stops.should_stop()
        self._steps += is_step
        is_due = is_step and (is_audit(self._steps) or replicas.is_due(self._steps))
        vote = self._vote if is_due else None
        if is_step:
            self._process.before_saving(None, is_audit=is_due)
        try:
            if store is not None:
                self.kind.offer(target, position, vote, stops=stops or bool(rehearsal.listeners))
            if vote is not None:
                vote.report(self._step)
        except Refused as why:
            assert store is not None
            store.give_up(str(why))
        reporting.report_step(position.step)
        if store is not None and is_step:
            if stops:
                with reporting.phase(RESCUE):
                    self.kind.save(target, position)
                if exchange.Exchange().any(sigterm.has_handler()):
                    store.close_together()
                    self.close()
                stopping.hand_over()
                return
            store.guard.pause()
            rehearsal.after_step(position.step, store.keep)
        if store is not None and not store.is_armed:
            self._stops.withdraw()

    def close(self) -> None:
        self._stack.close()

    def _close_if_unreduced(self) -> None:
        if self._store is not None and self._store.is_armed and not self._reductions.check_finished():
            self._store.close()

    def _give_up_if_captured(self) -> None:
        if self._store is not None and self._store.is_armed and unseen_updates.is_captured(self.kind.replica):
            self._store.give_up(unseen_updates.CAPTURED)


_drivers: list[PointDriver] = []


def reach(path: str, state: Any, values: dict[str, Any], kind_of: Callable[[], ScriptCheckpoint]) -> None:
    """See rdzv.rescue_point."""
    if finite.is_capturing():
        return
    folder, name = os.path.split(path.rstrip("/"))
    target = Path(os.path.realpath(folder), name)  # a link is replaced, and not the older checkpoint that it names
    if (position := _drivers[0].kind.take(state, values) if _drivers else None) is None:
        kind, follows = kind_of(), bool(_drivers)
        while _drivers:
            _drivers.pop().close()
        position = kind.take(state, values) or PointCounters(step=None)
        with kind.on_device():
            _drivers.append(PointDriver(kind, target, position, follows=follows))
    with _drivers[0].kind.on_device():
        _drivers[0].reach(target, position)


@cache
def all_ranks_come() -> bool:
    """Return whether all ranks have a rescue point."""
    if exchange.size() == 1:
        return int(os.environ.get("WORLD_SIZE", "1")) == 1
    return meeting.all_come("rdzv/rescue/all", "ranks", within_s=MEET_S)
