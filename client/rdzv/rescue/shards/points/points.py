"""Follow a sharded loop from one `rdzv.rescue_point()` to the next. There is no replayed step.

All collectives are in the rescue point. An update only waits for the copy.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, Protocol

from torch.nn import Module
from torch.optim.optimizer import register_optimizer_step_pre_hook

from rdzv import reporting, stopping
from rdzv.page.layout import RESCUE
from rdzv.publishing import flush
from rdzv.rescue import continuation, fingerprints, job, joint_save, launcher, places, rehearsal, resuming
from rdzv.rescue.continuation import Position
from rdzv.rescue.folder import NOT_SHARED, Folder
from rdzv.rescue.holder import Rescue
from rdzv.rescue.loop import all_ranks_come
from rdzv.rescue.loop_file import LOOK_S
from rdzv.rescue.shards import slots
from rdzv.rescue.shards.files import Files
from rdzv.rescue.shards.finding import Search
from rdzv.rescue.shards.holder import ShardHolder
from rdzv.rescue.shards.keeper import Keeper
from rdzv.rescue.shards.parts import Parts
from rdzv.rescue.shards.points import offer
from rdzv.rescue.writer import Contents
from rdzv.state import exchange, modules, shards
from rdzv.state.changes import Probe
from rdzv.state.errors import Refused, reason
from rdzv.state.exchange import Exchange, RankStates
from rdzv.state.modules import ModuleTensors


class Kind(Protocol):
    """A kind of sharded checkpoint."""

    name: str  # snapshots have it
    files: str  # a regular expression for the entries of its folder

    def is_of(self, state: Any) -> bool:
        """Return whether this argument of a rescue point is still of the same training."""

    def begin(self, stack: ExitStack, before_update: Callable[[], None]) -> Parts:
        """Raises Refused. `before_update` is for updates that are no step of an optimizer of DTensors."""

    def counters(self, state: Any) -> Position: ...

    def read(self, state: Any, target: Path) -> None:
        """Take the state for a copy. Raises Refused."""

    def rank_state(self, with_buffers: bool) -> dict[str, Any]: ...

    def small(self, ranks: RankStates, replicas: tuple[int, ...]) -> dict[str, Any]:
        """Return all of a snapshot that is not in its `Parts`. It has the key "ranks". Raises Refused."""

    def save(self, state: Any, path: Path) -> None:
        """Write an ordinary checkpoint, on all ranks."""


class Points:
    """The rescue points of one training. All ranks make the same calls."""

    def __init__(self, kind: Kind, target: Path, position: Position) -> None:
        self.kind, self._ranks, self._stack = kind, Exchange(), ExitStack()
        self._holder: ShardHolder | None = None
        self._folder: Folder | None = None
        self._has_updated = False  # since the last point; otherwise the script only accumulates gradients
        self._number = self._stop_calls = 0  # of points after an update, in all rounds
        self._last_step, self._first_target = position.step, target
        self._checked_at = -LOOK_S
        self._looked = time.monotonic(), 0, str(target), resuming.written_ns_of(str(target))
        try:
            self._begin(target, position)
        except Refused as why:
            self.close()
            launcher.name_obstacle(str(why))

    def reach(self, target: Path, state: Any, position: Position) -> None:
        has_updated, self._has_updated, holder = self._has_updated, False, self._holder
        reporting.report_step(position.step)
        if holder is None or not has_updated:
            return
        self._number += 1
        self._look(target)
        if not holder.is_armed:
            return
        stops = self._is_asked_to_stop()
        self._offer(holder, target, state, position, stops=stops)
        if stops:
            if holder.save_now() and self._save(target, state, position):
                self._search.void()
            stopping.leave()
        rehearsal.after_step(position.step, holder.keep)
        holder.end_step()
        holder.guard.pause()

    def close(self) -> None:
        self._stack.close()
        if self._holder is not None:
            self._holder.close()

    def _begin(self, target: Path, position: Position) -> None:
        """Raises Refused on all ranks."""
        if not all_ranks_come():
            offer.withdraw()
            raise Refused("not all ranks call rdzv.rescue_point()")
        parts, obstacle = None, ""
        try:
            parts = self.kind.begin(self._stack, self._before_update)
        except Exception as error:  # noqa: BLE001  state_dict() is code of the script
            obstacle = reason(error)
        obstacles, paths = zip(*self._ranks.values((obstacle, target.name)), strict=True)
        offered = offer.withdraw()
        if parts is None or any(obstacles):
            raise Refused(next(filter(None, obstacles)))
        if len(set(paths)) > 1:
            raise Refused("its ranks give different paths to rdzv.rescue_point()")
        folder = self._folder = self._agree_on_folder(target)
        launcher.send("uses", text=str(folder.stem))
        search = self._search = offered.search if offered is not None else Search(str(folder.stem), self._ranks)
        resumes = all(self._ranks.values(offered is not None and offered.is_taken))
        if search.newest is not None and (offered is None or offered.snapshot is not None):
            self._compare(search.newest.saved["point"], position, is_taken=resumes)
            self._number = search.newest.saved["point"]["number"] if resumes else 0
        if not resumes:
            search.void()
        self._number += 1
        self._record(saved_after=0)
        start = search.start(resumes=resumes)
        self._keeper = Keeper(Files(str(folder.stem)), slots.of_this_worker(), parts, self._ranks, start)
        self._holder = ShardHolder(folder, ModuleTensors(Module()), self._ranks, self._keeper)

        def before_step(optimizer: Any, *_: object) -> None:
            if any(map(shards.is_distributed, modules.optimized([optimizer]))):
                # `get_state_dict()` makes a step at a rate of 0 with plain SGD, which ends no accumulation.
                self._before_update(counts=any(it.get("lr", 1) != 0 for it in optimizer.param_groups))

        vars(before_step)["_torchdynamo_disable"] = True
        self._stack.callback(register_optimizer_step_pre_hook(before_step).remove)

    def _agree_on_folder(self, target: Path) -> Folder:
        """A job has one folder for all its rescue points, because the next round must know it without their paths."""
        present = job.present()
        name = job.POINTS + fingerprints.digest(present.lineage or present.uid)
        stems = [present.points, *(it and it / name for it in places.places_of(target.parent))]
        if (folder := places.agree(self._ranks, stems, takes_rank_0s=True)) is None:
            raise Refused(NOT_SHARED)
        return folder

    def _compare(self, point: dict[str, Any], first: Position, *, is_taken: bool) -> None:
        """Print a line if the script does not continue from this snapshot, or from a later checkpoint."""
        saved = Position(step=point["step"], epoch=point["epoch"])
        if is_taken:
            line = continuation.difference(point | {"last_of_epoch": saved.step}, first, [], has_updated=False)
        else:
            is_ours = not _followed and not saved.is_before(first)
            line = f"the script has not loaded {point['path']}, so the snapshot is not used" * is_ours
        if line and exchange.rank() == 0:
            launcher.not_resumed(line)

    def _before_update(self, *, counts: bool = True) -> None:
        self._has_updated |= counts
        if self._holder is not None and self._holder.is_armed:
            self._holder.wait_for_copy(is_update=True)

    def _offer(self, holder: ShardHolder, target: Path, state: Any, position: Position, *, stops: bool) -> None:
        point = {"kind": self.kind.name, "path": str(target), "number": self._number, **vars(position)}
        point |= {"files": self.kind.files, "is_numbered": target != self._first_target}
        is_due = stops or self._keeper.is_due or bool(rehearsal.listeners)

        def rank_state(with_buffers: bool) -> dict[str, Any]:
            """This runs inside the exchange, so that all ranks give up together."""
            if exchange.rank() == 0 and (stops or time.monotonic() >= self._checked_at + LOOK_S):
                self._checked_at = time.monotonic()
                if why := offer.in_the_way(point):
                    raise Refused(why)
            if is_due:
                with self._keeper.timed():
                    self.kind.read(state, target)
            return self.kind.rank_state(with_buffers)

        if (ranks := holder.begin_update(rank_state)) is None:
            return
        last, self._last_step = self._last_step, position.step
        point["stride"] = None if last is None or position.step is None else max(1, position.step - last)
        step = self._number if position.step is None else position.step

        def contents() -> Contents:
            return Contents({"": self.kind.small(ranks, self._keeper.replicas) | {"step": step, "point": point}}, ())

        holder.end_update(Rescue(step=step, target=target, probe=Probe((), ()), read=contents))

    def _is_asked_to_stop(self) -> bool:
        if stopping.calls() != self._stop_calls:  # the script asks, and saves by itself
            return False
        self._stop_calls += 1
        return stopping.should_stop()

    def _look(self, target: Path) -> None:
        """Record that the script has written its checkpoint again, so that no older snapshot stands for it."""
        at, number, path, written_ns = self._looked
        if exchange.rank() == 0 and time.monotonic() >= at + LOOK_S:
            self._looked = time.monotonic(), self._number, str(target), resuming.written_ns_of(str(target))
            if path == str(target) and self._looked[-1] not in (0, written_ns):
                self._record(saved_after=number)

    def _record(self, **fields: Any) -> None:
        if exchange.rank() == 0 and self._folder is not None:
            with suppress(OSError):
                self._folder.write(lineage=job.present().lineage, **fields)

    def _save(self, target: Path, state: Any, position: Position) -> bool:
        """Write the script's kind of checkpoint in a drain, because another job would not find the snapshot. Return
        whether it is at its path."""
        assert self._folder is not None
        is_published = False

        def name(problem: str) -> None:
            launcher.log_on_rank_0(
                f"cannot replace {target}, so only this job and its requeues get the snapshot: {problem}"
            )

        with reporting.phase(RESCUE), suppress(_Incomplete), ExitStack() as publishing:
            new = None
            try:
                if exchange.rank() == 0:
                    new = publishing.enter_context(self._folder.publish(target, **vars(position)))
            except OSError as error:
                name(reason(error))
            path = self._ranks.values(new)[0]
            if path is None or not joint_save.succeeds(lambda: self.kind.save(state, path), name):
                raise _Incomplete
            try:
                with publishing.pop_all():
                    for it in () if new is None else (*new.rglob("*"), new):
                        flush(it)
                is_published = True
            except (OSError, Refused) as error:
                name(reason(error))
            is_published = all(self._ranks.values(is_published))
        return is_published


class _Incomplete(Exception):
    """Ends the block of `Folder.publish` without a rename."""


_followed: list[Points] = []


def reach(target: Path, state: Any, values: dict[str, Any], kind_of: Callable[[Any], Kind]) -> None:
    """See rdzv.rescue_point."""
    is_known = bool(_followed) and _followed[0].kind.is_of(state)
    kind = _followed[0].kind if is_known else kind_of(state)
    position = continuation.position_in(vars(kind.counters(state)) | values)
    if not is_known:
        for earlier in _followed:
            earlier.close()
        _followed[:] = [Points(kind, target, position)]
    _followed[0].reach(target, state, position)
