"""A rescue point of a sharded model. The script's own call to load a checkpoint gets the snapshot.

All collectives are in the rescue point. An update only waits for the copy.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack, nullcontext
from pathlib import Path
from typing import Any, Protocol

from torch.nn import Module

from rdzv.api.publishing import flush
from rdzv.compat.swallowed import suppress
from rdzv.rescue.storage.core.index import Index
from rdzv.rescue.storage.places import slots
from rdzv.rescue.storage.places.files import Files
from rdzv.rescue.storage.places.folder import NO_PLACE, Folder
from rdzv.rescue.storage.recalling import seeker_of
from rdzv.rescue.worker import candidates, job, launcher_link, messages, sharing
from rdzv.rescue.worker.drivers.script_checkpoint import continuation, joint_save, offer
from rdzv.rescue.worker.drivers.script_checkpoint.checkpoint import LOOK_S
from rdzv.rescue.worker.drivers.script_checkpoint.continuation import PointCounters
from rdzv.rescue.worker.files import places, unshared
from rdzv.rescue.worker.files.writer import Contents
from rdzv.rescue.worker.guards.replicas import ReplicaVote
from rdzv.rescue.worker.identity import fingerprints, record
from rdzv.rescue.worker.saved_step import point_in, with_point
from rdzv.rescue.worker.stores.slots.filler import SlotFiller
from rdzv.rescue.worker.stores.slots.finding import Search
from rdzv.rescue.worker.stores.slots.parts import ShardTensors
from rdzv.rescue.worker.stores.slots.store import SlotStore
from rdzv.rescue.worker.stores.store import FinishedStep, Store
from rdzv.state import exchange, modules, shards
from rdzv.state.changes import Probe
from rdzv.state.errors import Refused, reason
from rdzv.state.exchange import Exchange, RankStates


class ShardedFormat(Protocol):
    """A kind of sharded checkpoint."""

    name: str  # snapshots have it
    files: str  # a regular expression for the entries of its folder

    def is_of(self, state: Any) -> bool:
        """Return whether this argument of a rescue point is still of the same training."""

    def begin(self, stack: ExitStack, before_update: Callable[[], None]) -> ShardTensors:
        """Raises Refused. `before_update` is for updates that are no step of an optimizer of DTensors."""

    def compare(self, ranks: Exchange) -> None:
        """Find out which ranks are replicas. All ranks call this after `begin`. Raises Refused on all of them."""

    def counters(self, state: Any) -> PointCounters: ...

    def read(self, state: Any, target: Path) -> None:
        """Take the state for a copy. Raises Refused."""

    def rank_state(self, with_buffers: bool) -> dict[str, Any]: ...

    def small(self, ranks: RankStates) -> dict[str, Any]:
        """Return all of a snapshot that is not in its `ShardTensors`. Raises Refused."""

    def save(self, state: Any, path: Path) -> None:
        """Write an ordinary checkpoint, on all ranks."""


class ShardedCheckpoint:
    """A `ScriptCheckpoint` of driver.py, in a `ShardedFormat`."""

    def __init__(self, kind: ShardedFormat) -> None:
        self.kind, self._ranks = kind, Exchange()
        self.has_updated = self._has_odd = False
        self.replica: Module | None = None
        self._number = 0  # of points after an update, in all rounds
        self._checked_at = -LOOK_S
        self._is_local = False  # the nodes share no folder

    def take(self, state: Any, values: dict[str, Any]) -> PointCounters | None:
        if not self.kind.is_of(state):
            return None
        self._state = state
        return continuation.position_in(vars(self.kind.counters(state)) | values)

    def on_device(self) -> AbstractContextManager[object]:
        return nullcontext()

    def before_step(self, optimizer: Any, args: tuple[Any, ...], options: dict[str, Any]) -> None:
        if shards.is_sharded(dict(enumerate(modules.optimized([optimizer])))):
            # `get_state_dict()` makes a step at a rate of 0 with plain SGD, which ends no accumulation.
            self._before_update(counts=any(it.get("lr", 1) != 0 for it in optimizer.param_groups))

    def offer(self, target: Path, position: PointCounters, vote: ReplicaVote | None, *, stops: bool) -> None:
        has_updated, self.has_updated = self.has_updated, False
        if has_updated:
            self._number += 1
            self._look(target)
            self._offer(target, position, vote, stops=stops)

    def save(self, target: Path, position: PointCounters) -> None:
        # An odd replica would write a part of the script's checkpoint, and no local disk would get all parts.
        if (
            self._store.save_now()
            and not (self._has_odd or self._is_local)
            and self._save(target, self._state, position)
        ):
            self._search.void()

    def begin(self, target: Path, position: PointCounters, stack: ExitStack, *, follows: bool) -> Store:
        self._last_step, self._first_target, self._follows = position.step, target, follows
        self._looked = time.monotonic(), 0, str(target), candidates.written_ns_of(str(target))
        parts, obstacle = None, ""
        try:
            parts = self.kind.begin(stack, self._before_update)
        except Exception as error:  # noqa: BLE001  state_dict() is code of the script
            obstacle = reason(error)
        obstacle = self._ranks.first(obstacle)
        offered = offer.withdraw()
        if parts is None or obstacle:
            raise Refused(obstacle)
        if self._ranks.any(self._ranks.of_rank_0(target.name) != target.name):
            raise Refused("its ranks give different paths to rdzv.rescue_point()")
        self.kind.compare(self._ranks)
        self._parts = parts
        folder = self._folder = self._agree_on_folder(target)
        parts.is_on_two_hosts &= not self._is_local
        launcher_link.send(messages.Uses(str(folder.stem)))
        files = Files(str(folder.stem), is_local=self._is_local)
        search = offered.search if offered else Search(files.training, self._ranks, is_local=files.is_local)
        self._search = search
        resumes = self._ranks.all(offered is not None and offered.is_taken)
        if search.newest is not None and (offered is None or offered.snapshot is not None):
            self._compare(point_in(search.newest.saved), position, is_taken=resumes)
            self._number = point_in(search.newest.saved)["number"] if resumes else 0
        if not resumes:
            search.void()
            if self._is_local:
                unshared.name_cost()
        self._number += 1
        self._record(saved_after=0)
        start = search.start(resumes=resumes)
        filler = SlotFiller(files, slots.of_this_worker(), parts, self._ranks, start)
        filler.require_slots()
        self._store = SlotStore(folder, self._ranks, filler)
        self._ranks.meet(parts.replicas)
        return self._store

    def _agree_on_folder(self, target: Path) -> Folder:
        """A job has one folder for all its rescue points, because the next round must know it without their paths."""
        present = job.present()
        name = job.POINTS + fingerprints.digest(seeker_of(present).owner.of_all_requeues)
        stems = [present.points, *(it and it / name for it in places.places_of(target.parent))]
        was_local = self._ranks.any(present.points and Folder(present.points).read().get("is_local"))
        folder = None if was_local else places.agree(self._ranks, stems, takes_rank_0s=True)
        self._is_local = folder is None
        if (folder := folder or places.agree_on_own_disks(self._ranks, stems)) is None:
            raise Refused(NO_PLACE)
        return folder

    def _compare(self, point: dict[str, Any], first: PointCounters, *, is_taken: bool) -> None:
        """Print a line if the script does not continue from this snapshot, or from a later checkpoint."""
        saved = PointCounters(step=point["step"], epoch=point["epoch"])
        if is_taken:
            line = continuation.difference(point | {"last_of_epoch": saved.step}, first, [], has_updated=False)
        else:
            is_ours = not self._follows and not saved.is_before(first)
            line = f"the script has not loaded {point['path']}, so the snapshot is not used" * is_ours
        if line and exchange.rank() == 0:
            launcher_link.not_resumed(line)
        elif is_taken:
            launcher_link.log_on_rank_0(continuation.UNCHECKED)

    def _before_update(self, *, counts: bool = True) -> None:
        self.has_updated |= counts
        self._store.release_weights(is_update=True)

    def _offer(self, target: Path, position: PointCounters, vote: ReplicaVote | None, *, stops: bool) -> None:
        point = {"kind": self.kind.name, "path": str(target), "number": self._number, **vars(position)}
        point |= {"files": self.kind.files, "is_numbered": target != self._first_target}
        is_due = stops or self._store.is_due

        def rank_state(with_buffers: bool) -> dict[str, Any]:
            """This runs inside the exchange, so that all ranks give up together."""
            if exchange.rank() == 0 and (stops or time.monotonic() >= self._checked_at + LOOK_S):
                self._checked_at = time.monotonic()
                if why := offer.in_the_way(point):
                    raise Refused(why)
            if is_due:
                with self._store.reading():
                    self.kind.read(self._state, target)
            return self.kind.rank_state(with_buffers)

        if (ranks := self._store.begin_update(rank_state)) is None:
            return
        if vote is not None:
            self._count(vote)
        last, self._last_step = self._last_step, position.step
        point["stride"] = None if last is None or position.step is None else max(1, position.step - last)
        step = self._number if position.step is None else position.step

        def contents() -> Contents:
            return Contents({"": with_point(self.kind.small(ranks), step, point)}, ())

        finished = FinishedStep(step=step, target=target, probe=Probe((), ()), read=contents)
        self._store.end_update(finished, is_settled=True)

    def _count(self, vote: ReplicaVote) -> None:
        """Compare the shards of HSDP. A rank without replicas has values that no other one could give it."""
        parts = self._parts
        found = {key: it for key, it in parts.found.items() if shards.is_chunk(it)}
        sharing.compare(found, self._ranks, per_rank=(), is_apart=len(parts.replicas) == 1, vote=vote)
        self._has_odd = bool(vote.odd_shards)
        parts.replicas, parts.is_odd = vote.sound_first(parts.replicas), exchange.rank() in vote.odd_shards

    def _look(self, target: Path) -> None:
        """Record that the script has written its checkpoint again, so that no older snapshot stands for it."""
        at, number, path, written_ns = self._looked
        if exchange.rank() == 0 and time.monotonic() >= at + LOOK_S:
            self._looked = time.monotonic(), self._number, str(target), candidates.written_ns_of(str(target))
            if path == str(target) and self._looked[-1] not in (0, written_ns):
                self._record(saved_after=number)

    def _record(self, *, saved_after: int) -> None:
        fields = {**vars(seeker_of(job.present()).owner), **Index(saved_after=saved_after, is_local=self._is_local)}
        record.attach(self._folder, fields)
        if places.is_first_on_node() if self._is_local else exchange.rank() == 0:
            with suppress(OSError):
                self._folder.write(fields)

    def _save(self, target: Path, state: Any, position: PointCounters) -> bool:
        """Write the script's kind of checkpoint in a drain, because another job would not find the snapshot. Return
        whether it is at its path."""
        is_published = False

        def name(problem: str) -> None:
            launcher_link.log_on_rank_0(
                f"cannot replace {target}, so only this job and its requeues get the snapshot: {problem}"
            )

        with suppress(_Incomplete), ExitStack() as publishing:
            new = None
            try:
                if exchange.rank() == 0:
                    new = publishing.enter_context(self._folder.publish(target, **vars(position)))
            except OSError as error:
                name(reason(error))
            path = self._ranks.of_rank_0(new)
            if path is None or not joint_save.succeeds(lambda: self.kind.save(state, path), name):
                raise _Incomplete
            try:
                with publishing.pop_all():
                    for it in () if new is None else (*new.rglob("*"), new):
                        flush(it)
                is_published = True
            except (OSError, Refused) as error:
                name(reason(error))
            is_published = self._ranks.all(is_published)
        return is_published


class _Incomplete(Exception):
    """Ends the block of `Folder.publish` without a rename."""
