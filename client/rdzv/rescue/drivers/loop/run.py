"""Agree on each boundary of a loop with the other ranks, and store it, beside the forward and the backward pass.

    training thread   take → submit → forward, backward → before_update
    side thread                       exchange → compare the places → copy → agree

The n-th boundary of each rank meets the n-th one of all others. If these are different places, no later boundary is
used.

An update waits for its boundary, also for one that is skipped. Otherwise the side thread could stay behind, and no
further step would be stored. backlog.py limits the wait for a late rank.
"""

from __future__ import annotations

import os
import sys
import threading
import time
import weakref
import zlib
from collections.abc import Callable, Container
from concurrent.futures import Future, wait
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.utils.data import DataLoader

from rdzv import worker
from rdzv.compat import torch_private
from rdzv.observer import GraphPart
from rdzv.rescue import launcher_link, resuming, run
from rdzv.rescue.adapter import Adapter
from rdzv.rescue.budget import meter
from rdzv.rescue.capture.large_state import UPDATED
from rdzv.rescue.check.carried import CarriedTensors
from rdzv.rescue.drivers.loop.backlog import PATIENCE_S, Backlog
from rdzv.rescue.drivers.loop.channel import SideChannel, open_channel
from rdzv.rescue.guards import replicas
from rdzv.rescue.saved_step import RankRow, SavedStep, Stored
from rdzv.rescue.stores.slots import slots
from rdzv.rescue.stores.slots.files import Files
from rdzv.rescue.stores.slots.store import SlotStore
from rdzv.rescue.stores.store import FinishedStep
from rdzv.rescue.tensor_keys import Key
from rdzv.state import exchange, nccl, values
from rdzv.state.changes import ElementProbe, Probe
from rdzv.state.errors import NoRoom, Refused, reason
from rdzv.state.exchange import RankStates
from rdzv.state.shards import locals_of

ROUND_END_S = 60.0  # for the launcher to stop this worker, if a lost connection means that a peer has died
CHECKED_STEPS = 2  # after a boundary, that a resume compares
APART = "its ranks make different updates. Let all of them skip the same ones"
LATE = (
    f"ranks often wait {PATIENCE_S:g} s for another one to begin its step, so --rescue saves fewer steps or none, and "
    "can slow the training. Let each rank begin its forward pass before the others update"
)
PARTS = (GraphPart.OBJECTS, *UPDATED)


@dataclass(kw_only=True)
class Boundary:
    """The state of one rank at the beginning of an iteration."""

    step: int
    places: tuple[object, object] = (None, None)  # one of these must be the same on all ranks
    problem: str = ""
    is_audit: bool = False
    is_awaited: bool = False  # by the next update
    has_frequent_timeouts: bool = False  # of this rank's waits for the others
    small: dict[str, Any] | None = None  # None: the boundary cannot be used
    large: dict[Key, Tensor] = field(default_factory=dict)
    probe: Probe = field(default_factory=lambda: Probe((), ()))
    position: dict[str, Any] = field(default_factory=dict)
    began: dict[str, Any] = field(
        default_factory=dict
    )  # the part of that which all boundaries of a pass have in common
    drawn: bytes | None = None  # by the processes of loaders
    on_gpu: Any = None
    has_met: threading.Event = field(default_factory=threading.Event)
    is_read: threading.Event = field(default_factory=threading.Event)  # or its copy has begun


class LoopRun(run.Run):
    """The `Run` of a hand-written loop. Unlike a trainer's, its ranks need not make the same calls in their steps."""

    def __init__(self, adapter: Adapter) -> None:
        super().__init__(adapter)
        self.taken: Boundary | None = None  # until it is submitted
        self._submitted: tuple[Boundary, Future[None]] | None = None
        self._backlog = Backlog()
        self._began: tuple[object, bytes | None, RankStates | None] = (
            None,
            None,
            None,
        )  # of the pass: packed, and of all ranks
        self._lost: tuple[int, str] | None = None  # the step at which the channel has failed, and how
        self._gives_up_at = 0.0  # not before, because steps without a collective go on after a peer's death
        self._weights: list[weakref.ref[Tensor]] = []  # after the loop
        self._common: tuple[object, object, ElementProbe] = (
            None,
            None,
            ElementProbe([]),
        )  # the tensors that all ranks have
        self._stored = 0  # the last step
        self._skipped = 0  # boundaries in a row, for the sake of the budget
        self._was_own = False  # the restored boundary was of this job and size

    def take(self, step: int, place: tuple[int, ...], remade: Container[str], *, is_audit: bool) -> None:
        """Read the state at a boundary. `place` ends with the index of the batch. `remade`: the names of members that
        the next round gets by skipping to it."""
        places = (step, *place), (step, *place[:-1], torch_private.collectives())
        boundary = self.taken = Boundary(step=step, places=places, is_audit=is_audit)
        self._processes.mark()
        self._has_skipped = step % self._interval > 0 and not (is_audit or self.must_compare_all or self._has_put_off)
        self._skipped = self._skipped + 1 if self._has_skipped else 0
        boundary.is_awaited = self._backlog.catch_up()  # otherwise the ranks are far apart, and states must not pile up
        boundary.has_frequent_timeouts = self._backlog.has_frequent_timeouts
        if self._has_skipped or not boundary.is_awaited:
            self._carried.skip()
        else:
            self._read_boundary(boundary, remade)
        # DeepSpeed's CPU Adam rounds differently in a new process.
        self.check.note_changes(self._carried.take(), is_exact=self.state.objects.masters is None)
        if self._skipped < CHECKED_STEPS:
            self.check.begin_step(step + 1)
        else:  # its record would replace those of the steps after the last boundary
            self.check.note_pause(ends_step=True)

    def _read_boundary(self, boundary: Boundary, remade: Container[str]) -> None:
        with self.disabling_on_error():
            small = self._read_step(boundary.step, PARTS, is_audit=boundary.is_audit, remade=remade)
            self._carried.look(self.state.large.trained, counts=True)
            boundary.large, boundary.probe = self.state.large.settled(keeps_addresses=self.is_copied)
            boundary.small = small
            if boundary.is_audit or self._needs_comparison(boundary.large):
                self.state.large.watch_until_update()

    def watch_loaders(self) -> None:
        """Call this when the state has the objects of the training's beginning."""
        for it in self.state.of_kind(DataLoader).values():
            self._processes.forks.watch(it)

    def at_top(self) -> None:
        """A pass begins."""
        self._processes.is_at_top = True
        self._carried.skip()

    def after_fetch(self, *, is_boundary: bool) -> None:
        """The loop has the batch of an iteration."""
        self._processes.arrive()
        self._processes.is_at_top = False
        if is_boundary and self.taken is not None:
            with self.disabling_on_error():
                self.taken.drawn = self._processes.position()

    def submit(self) -> None:
        """Let the side thread store the boundary that was taken, if there is one."""
        if (boundary := self.taken) is None or self.store is None:
            return
        self.taken = None
        with self.disabling_on_error():
            boundary.position = self._adapter.position()
            boundary.began = boundary.position.pop("began")
        boundary.problem = self.problem
        boundary.on_gpu = torch.cuda.current_stream().record_event() if torch.cuda.is_initialized() else None
        self._submitted = boundary, self._channel.submit(partial(self._store_or_give_up, boundary))
        self._backlog.add(boundary.is_read)
        if not (isinstance(self.store, SlotStore) and self.store.keeper.may_overlap):
            self.release_weights(is_update=True)

    @meter.metered
    def before_update(self) -> None:
        self.submit()
        self.release_weights(is_update=True)
        with self.disabling_on_error():
            self.state.large.before_update()
        if (store := self.store) is not None and not self.is_copied:
            store.end_update(None)  # this never returns while a survivor writes the boundary

    def release_weights(self, *, is_update: bool = False) -> None:
        """Return when the large tensors may change."""
        if self._submitted is not None and (boundary := self._submitted[0]).is_awaited:
            if not self._backlog.wait_for_ranks(boundary.has_met):
                boundary.small, boundary.is_awaited = None, False
            if boundary.has_met.is_set():  # also just after a timeout, when the copy may have begun
                boundary.is_read.wait()
        if isinstance(store := self.store, SlotStore):
            store.release_weights(is_update=is_update)

    def give_up(self, why: str) -> None:
        """Follow the loop no further, on all ranks."""
        if not self.problem:
            self.problem = why
            wait([self._channel.submit(partial(self._store_or_give_up, Boundary(step=-1, problem=why)))], PATIENCE_S)

    def end_restore(self) -> None:
        assert self.resumed is not None
        self._was_own = self.resumed.is_of_this_job
        self._stored, self.resumed, self._chosen = self.resumed.step, None, replace(self._chosen, search=None)
        self.iterators.resumes = False
        self._note_losses()
        self.check.begin_step(self._stored + 1)
        with self.disabling_on_error():
            self._carried.look(self.state.large.trained, counts=False)
        self.make_room()

    def reject(self, why: str) -> None:
        """Raise RuntimeError, because the restored boundary does not fit. A later job may have other data."""
        if self._was_own:
            raise resuming.unfit(self.folder.stem, why, is_own=True)

    def forget_rescue(self, why: str) -> None:
        """The script has loaded a later state by itself."""
        launcher_link.not_resumed(f"{why}, so the rescue is not used after all")
        self.resumed = None
        self.check.forget()
        self._processes.begin(None)
        self.record.update(has_ended=False, last_point=sys.maxsize)

    def leave(self, *, has_run_out: bool) -> None:
        """The script has left its loop. Its last boundary stays in the slots until another training needs them."""
        self.taken = None
        self.check.close()
        self._processes.close()
        self.release_weights()
        if self._submitted is not None and self._submitted[0].has_met.is_set():
            wait([self._submitted[1]], PATIENCE_S)
        self._weights = list(map(weakref.ref, self.model.parameters()))
        if has_run_out and self.is_armed:
            self._record_last_boundary()
            launcher_link.send("advanced")
            self.make_room(has_ended=True)
        if self.store is not None and (has_run_out or self.is_copied or not self.is_armed):
            wait([self._channel.submit(self._let_go)], PATIENCE_S if has_run_out else 0)

    def _let_go(self) -> None:
        """The script may free its model."""
        assert self.store is not None
        self.store.last, self._submitted, self._copied.found = None, None, {}
        del self.state, self._adapter, self.model, self._common, self._carried
        if isinstance(self.store, SlotStore):
            self.store.keeper.let_go()

    def _finish(self) -> None:
        """Write the last boundary to the folder. All ranks are here, which was not certain after a `break`."""

        def write() -> bool:
            self._store_or_give_up(Boundary(step=-1))
            return isinstance(self.store, SlotStore) and self.is_armed and self.store.keeper.file_now()

        if self.is_armed:
            self.taken = None
            self._in_store(write)
            self._record_last_boundary()
        self.close()

    def _record_last_boundary(self) -> None:
        if not self.record.fields.get("has_ended"):
            self.record_end(it for ref in self._weights if (it := ref()) is not None)
        self.record.update(last_point=max(0, self._stored - 1))

    def _may_skip_steps(self) -> bool:
        return self.is_copied and worker.REHEARSAL not in os.environ

    def _arm(self) -> None:
        self._channel: SideChannel = open_channel(self._ranks)
        self._ranks = self._channel
        self._carried = CarriedTensors(self.state.graph, only_averages=False)
        run.before_next.append(self._finish)
        try:
            self._copy_each_step()
        except NoRoom as why:
            self._do_without_copies(why)

    def _do_without_copies(self, why: NoRoom) -> None:
        if not self.is_shared or (self.sharing is not None and not self.sharing.is_uniform):
            raise why
        launcher_link.log_on_rank_0(
            f"{why}. So a survivor writes the state at a failure, and one after the update of a step goes back to the "
            "script's last checkpoint"
        )
        self._write_at_failure()

    def _in_store(self, call: Callable[[], bool]) -> bool:
        self.submit()
        with suppress(ConnectionError, Refused):
            return self._channel.submit(lambda: self._lost is None and self._on_side_stream(call)).result()
        return False

    # ------------------------------------------------------------------------------------------- the side thread

    def _on_side_stream(self, call: Callable[[], Any]) -> Any:
        with self._gpu.beside_training(None):
            return call()

    def _store_or_give_up(self, boundary: Boundary) -> None:
        try:
            if self._lost is not None and boundary.step > self._lost[0] + 2 and time.monotonic() >= self._gives_up_at:
                raise Refused(f"its workers cannot exchange their state ({self._lost[1]})")  # noqa: TRY301
            if self.is_armed and self._lost is None:
                try:
                    self._on_side_stream(partial(self._store, boundary))
                except NoRoom as why:
                    self._do_without_copies(why)
        except Refused as why:
            self._give_up(str(why))
        except Exception as error:  # noqa: BLE001  a peer has died, or a GPU; the earlier boundaries stay valid
            self._lost = boundary.step, reason(error)
            if isinstance(error, ConnectionError):
                self._gives_up_at = time.monotonic() + ROUND_END_S
            launcher_link.log.debug("rdzv: the boundary of step %d is lost", boundary.step, exc_info=True)
        finally:
            boundary.has_met.set()
            boundary.is_read.set()

    def _give_up(self, why: str) -> None:
        """Earlier boundaries would soon be older than the script's checkpoint."""
        if self.store is not None and self.store.is_armed:
            self.store.give_up(why)
            self.record.update(is_refused=True)
            with suppress(OSError):
                for slot in slots.of_this_worker():
                    slot.free()
                if self.record.is_kept:
                    Files(str(self.folder.stem)).drop(0)
                    self.folder.file(".pt").unlink()

    def _store(self, boundary: Boundary) -> None:
        """Raises Refused on all ranks."""
        assert self.store is not None
        if boundary.on_gpu is not None:
            boundary.on_gpu.synchronize()
            nccl.check_groups()
        own, is_new_pass = RankRow(), boundary.began is not self._began[0]

        def read(with_buffers: bool) -> Stored:
            nonlocal own
            if boundary.problem:
                raise Refused(boundary.problem)
            if (small := boundary.small) is not None:
                own = RankRow(position=values.encode(boundary.position), drawn=boundary.drawn).with_small(small)
            own = replace(own, began=values.encode(boundary.began) if is_new_pass else self._began[1])
            return self._row(own if is_new_pass else replace(own, began=None), with_buffers)

        is_due = boundary.is_audit or replicas.is_due(boundary.step)
        rows = self.store.gather(read, lambda: is_due or self._needs_comparison(boundary.large))
        boundary.has_met.set()
        self.left_out.print_new(rows)
        self._began = (boundary.began, own.began, rows) if is_new_pass else self._began
        is_usable, has_drifted = self._agree_on(boundary)
        if is_usable and (rows.is_flagged or has_drifted):
            self._compare(boundary.large, boundary.step)
            is_usable, _ = self._agree_on(boundary)
        self.store.end_update(self._finished(boundary, rows, own) if is_usable else None, is_settled=True)
        boundary.is_read.set()
        if isinstance(self.store, SlotStore):
            self.store.agree()
        self._stored = boundary.step if is_usable else self._stored

    def _agree_on(self, boundary: Boundary) -> tuple[bool, bool]:
        """Return whether the tensors of all ranks are still those of the boundary, and whether ranks have come to
        differ in those that they had in common."""
        common = 0
        if (sharing := self.sharing) is not None and boundary.small is not None:
            if isinstance(self.store, SlotStore):
                self._copied.found = sharing.copied_here(boundary.large)
                self.store.mark()
            if self._common[0] is not boundary.large or self._common[1] is not sharing:
                shared = boundary.large.keys() - sharing.own - set(self._vote.outvoted)
                keys = sorted(shared) if exchange.size() > 1 else []
                self._common = boundary.large, sharing, ElementProbe(locals_of(boundary.large[it] for it in keys))
            common = self._common[2].take().digest()
        is_void = boundary.small is None or not boundary.probe.is_unchanged_quickly()
        numbers = [*(zlib.crc32(repr(it).encode()) for it in boundary.places), common]
        flags = is_void, boundary.has_frequent_timeouts
        any_void, any_late, *found = self._ranks.greatest([*flags, *numbers, *(-it for it in numbers)])
        *have_other_places, has_drifted = (found[at] != -found[at + len(numbers)] for at in range(len(numbers)))
        if all(have_other_places):
            raise Refused(APART)
        if any_late:
            launcher_link.say_once(LATE)
        return not any_void, has_drifted

    def _finished(self, boundary: Boundary, rows: RankStates, own: RankRow) -> FinishedStep:
        began = self._began[2] or rows

        def row_of(rank: int) -> Stored:
            row = own if rank == exchange.rank() else replace(own, began=RankRow.of(began[rank]).began)
            return row.filled(rows[rank])

        read = partial(self._contents, SavedStep(step=boundary.step), row_of, boundary.large)
        return FinishedStep(step=boundary.step, target=self.folder.file(".pt"), probe=boundary.probe, read=read)
