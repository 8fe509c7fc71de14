"""Capture each boundary of a loop in the training thread, and read it beside the forward and the backward pass.

    take → submit → forward, backward → before_update

The n-th boundary of each rank meets the n-th one of all others; agreement.py arranges that. If these are different
places, no later boundary is used.
"""

from __future__ import annotations

import os
import sys
import time
import weakref
import zlib
from collections.abc import Callable, Container, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader

from rdzv.api import reporting, stopping, worker
from rdzv.compat import torch_private
from rdzv.compat.swallowed import log_swallowed
from rdzv.rescue.observer import GraphPart
from rdzv.rescue.storage.core.label import Seal
from rdzv.rescue.worker import launcher_link, messages, resuming, run
from rdzv.rescue.worker.adapter import Adapter
from rdzv.rescue.worker.budget import meter
from rdzv.rescue.worker.capture.large_state import UPDATED
from rdzv.rescue.worker.check.carried import CarriedTensors
from rdzv.rescue.worker.drivers.loop.agreement import Agreement
from rdzv.rescue.worker.drivers.loop.boundary import Boundary, Reading
from rdzv.rescue.worker.drivers.loop.channel import LAST_VOTES_S, SideChannel, open_channel
from rdzv.rescue.worker.guards import replicas
from rdzv.rescue.worker.identity.record import Record
from rdzv.rescue.worker.replica_groups import Ballot
from rdzv.rescue.worker.resume_check import CHECKED_STEPS
from rdzv.rescue.worker.saved_step import RankRow, SavedStep, Stored
from rdzv.rescue.worker.sharing import Sharing
from rdzv.rescue.worker.stores.slots import pace
from rdzv.rescue.worker.stores.slots.plan import LOOP_TICKETS, Reason, Ticket
from rdzv.rescue.worker.stores.store import FinishedStep
from rdzv.rescue.worker.tensor_keys import Key
from rdzv.state import clock, nccl, shards, values
from rdzv.state.changes import ElementProbe
from rdzv.state.errors import NoRoom, Refused, reason
from rdzv.state.exchange import RankStates
from rdzv.state.shards import locals_of

PROVING_STEPS = 3  # with collectives, after which all ranks are known to live. A GPU's queue may hold earlier ones
NO_EXCHANGE = "its workers cannot exchange their state ({})"
PARTS = (GraphPart.OBJECTS, *UPDATED)


@dataclass(kw_only=True)
class _Loss:
    """An exchange or a GPU has failed. The earlier boundaries stay valid, because the round is probably ending."""

    why: str
    may_be_death: bool  # of another rank. Steps without a collective go on after that
    collectives: int = 0  # of the script, at the last boundary
    steps: int = 0  # that show that the round goes on


class _CommonProbe(NamedTuple):
    large: dict[Key, Tensor]
    sharing: Sharing
    probe: ElementProbe


class LoopRun(run.Run):
    """The `Run` of a hand-written loop. Unlike a trainer's, its ranks need not make the same calls in their steps.

    It has a filler beside its store, because the ranks follow the plan even after a survivor has replaced the slots.
    """

    _is_loop = True

    def __init__(self, adapter: Adapter) -> None:
        super().__init__(adapter)
        self.taken: Boundary | None = None  # until it is submitted
        self.skipped_step: int | None = None  # the same for a boundary in a gap
        self._agreement: Agreement | None = None  # from `begin` on, if the loop can be followed
        self._began: tuple[object, bytes] = None, b""  # the last `Boundary.began`, and its bytes
        self._common: _CommonProbe | None = None
        self._loss: _Loss | None = None
        self._weights: list[weakref.ref[Tensor]] = []  # after the loop
        self._has_updated = False
        self._stored = 0  # the last step
        self._surveyed = 0  # the step of the last survey
        self.count_step: Callable[[int], object] = id  # stands for `submit` while the gap is open
        self._gate: Sequence[int] = (1,)  # see `stopping.gate`
        self._gap = 0  # the boundaries since the last one that was taken
        self._was_own = False  # the restored boundary was of this job and size

    def open_gap(self) -> bool:
        """Begin to count boundaries, unless this rank has more to do at the next one. Call this while it rests."""
        voter = self._filler.voter
        is_quiet = voter.times.reached + 1 < voter.plan.quiet_until and not stopping.is_prepared()
        if is_quiet and self._may_count() and self._agreement is not None and not self._agreement.has_own_request:
            self._gate = stopping.gate()
            self.count_step = voter.times.note_boundary
            self._open_gap()
        return self.gap.is_open

    def count_batch(self, *, is_boundary: bool) -> bool:
        """Return whether the next batch needs only `skipped_step` and `submit`. Otherwise this closes the gap."""
        store = self.store
        if not self.gap.is_open or store is None:
            return False
        voter = self._filler.voter
        request = self._channel.arrival
        has_news = self._gate[0] or store.guard.is_asked or (request is not None and request.is_completed())
        is_sound = store.is_armed and store.is_copying and self._loss is None
        if has_news or not is_sound or voter.times.reached + 1 >= voter.plan.quiet_until:
            self.gap.close()
            return False
        store.guard.active_at = time.monotonic()
        self._gap += is_boundary
        return True

    def skips_boundary(self) -> bool:
        """Return whether the next boundary is in a gap of the plan. It then gets `skip` in the place of `take`."""
        if meter.present.is_resting:  # a counted step has no hook before its update
            self._look_for_request()
        if self._agreement is None or not self._agreement.skips_next():
            return False
        return not (self._must_read() or self._loss is not None or stopping.is_prepared())

    def skip(self, step: int) -> None:
        """Note the boundary after this step, before its batch is fetched."""
        assert self.store is not None
        self._has_skipped = True
        self._gap += 1
        if self._gap <= CHECKED_STEPS:
            self._end_record(step)
        else:
            self.check.skip_step()
        self.store.guard.skip_step()

    def confirm_skipped(self, step: int) -> None:
        """The boundary of `skip` has a batch. Raises SystemExit in a drain.

        It counts only at `submit`, like a taken one. Another rank may have taken it, and a `break` may drop it.
        """
        self.skipped_step = step
        self.after_step(step)

    def save_soon(self, *, is_on_all_ranks: bool) -> None:
        """Save the next boundary, whatever the interval is. Other ranks may learn of it only for the one after."""
        self.gap.close()
        if self._agreement is not None and self.is_armed:
            count = 1 if is_on_all_ranks or self.contents.size == 1 else 2
            self._agreement.request(count, passed=int(self.skipped_step is not None))

    @meter.metered
    def _end_record(self, step: int) -> None:
        with self.disabling_on_error():
            self._carried.look(self.state.large.trained, counts=True)
        self._note_changes()
        if self._gap < CHECKED_STEPS:
            self.check.begin_step(step + 1)
        else:
            self._carried.skip()
            self.check.skip_step()
            self._set_resting(True)

    def _note_changes(self) -> None:
        # DeepSpeed's CPU Adam rounds differently in a new process.
        self.check.note_changes(self._carried.take(), is_exact=self.state.objects.masters is None)

    def take(self, step: int, place: tuple[int, ...], remade: Container[str], *, is_audit: bool) -> None:
        """Read the state at a boundary. `place` ends with the index of the batch. `remade`: the names of members that
        the next round gets by skipping to it."""
        self._set_resting(False)
        self.check_weights()
        collectives = torch_private.collectives()
        places = _checksum(step, place), _checksum(step, place[:-1], collectives)
        boundary = self.taken = Boundary(step=step, places=places, is_audit=is_audit)
        self._processes.mark()
        is_needed = is_audit or self.must_compare_all or self._has_put_off or not self._may_skip_steps()
        is_paced = self._filler.is_paced
        self._has_skipped = is_paced and not is_needed
        self._skipped = self._skipped + 1 if is_paced else 0
        if self._has_skipped or not self._reductions.check_finished():
            self._carried.skip()
        else:
            self._read_boundary(boundary, remade)
        self._filler.allow(self._allowed_interval_s(), capture_interval=self._budget.interval)
        self._gap = 0
        self._note_changes()
        if self._skipped < CHECKED_STEPS:
            self.check.begin_step(step + 1)
        else:  # its record would replace those of the steps after the last boundary
            self.check.note_pause(ends_step=True)
        if self._loss is not None:
            self._follow_loss(self._loss, collectives)

    def _follow_loss(self, loss: _Loss, collectives: int) -> None:
        """Give up once the training has shown that it goes on."""
        loss.steps += not loss.may_be_death or collectives != loss.collectives
        loss.collectives = collectives
        if loss.steps > PROVING_STEPS:
            self._give_up(NO_EXCHANGE.format(loss.why))

    def _read_boundary(self, boundary: Boundary, remade: Container[str]) -> None:
        with self.disabling_on_error():
            small = self._read_step(boundary.step, PARTS, is_audit=boundary.is_audit, remade=remade, gap=self._gap)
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
        self._set_resting(False)
        self._reductions.follow(self.state.of_kind(DistributedDataParallel).values(), self.model)
        self._processes.is_at_top = True
        self._carried.skip()

    def after_fetch(self, *, is_boundary: bool) -> None:
        """The loop has the batch of an iteration, or has found that the pass has no more."""
        self._processes.arrive()
        self._processes.is_at_top = False
        if is_boundary and self.taken is not None:
            with self.disabling_on_error():
                self.taken.drawn = self._processes.position()

    def submit(self) -> None:
        """Begin to save the boundary that was taken, or count the one that was skipped, if there is one."""
        if self.skipped_step is not None and self._agreement is not None:
            self._agreement.skip(self.skipped_step)
            self.skipped_step = None
        boundary = self.taken
        if boundary is None or self.store is None or self._agreement is None:
            return
        self.taken = None
        with self.disabling_on_error():
            boundary.position = self._adapter.position()
            boundary.began = boundary.position.pop("began")
        boundary.on_gpu = torch.cuda.current_stream().record_event() if torch.cuda.is_initialized() else None
        if boundary.small is not None:
            self._stored = boundary.step
        self._agreement.submit(boundary)
        if not self.store.may_overlap:
            self._agreement.finish_copy()

    def before_update(self) -> None:
        """Return when an optimizer may begin. This never returns while a survivor writes the boundary."""
        self._new_settings.confirm()
        self._has_updated = True
        self._reductions.note_update()
        if self.skipped_step is not None:
            self.submit()
        self._look_for_request()
        if not self._gap:
            self.close_boundary()

    def _look_for_request(self) -> None:
        if self._agreement is not None and self.is_armed and self._loss is None:
            self._agreement.look_for_request()

    @meter.metered
    def close_boundary(self) -> None:
        """Let no store offer the present boundary from now on."""
        self.submit()
        if self._agreement is not None:
            self._agreement.close(is_updated=True)
        with self.disabling_on_error():
            self.state.large.before_update()
        if self.store is not None:
            self.store.end_update(None)

    def release_weights(self, *, is_update: bool = False) -> None:
        """Return when the large tensors may change. This waits only for the copy of this rank."""
        if self._agreement is not None:
            self._agreement.close(is_updated=False)

    def save_for_script(self, *, may_put_off: bool) -> bool:
        """Save the present boundary for the script's own stop. Return True if that waits for the next one."""
        if may_put_off and self._in_store(lambda: self._filler.has_short_steps) and self.puts_off_stop():
            return True
        if self._in_store(lambda: self._filler.can_copy_at_once):
            self.save_now()
        if self._agreement is not None:  # the script may go on to the end of its epoch
            self._in_store(self._agreement.open_gap)
        if self.store is not None:
            self.store.name_missed_stop()
        return False

    def give_up(self, why: str) -> None:
        """Follow the loop no further. The other ranks learn of it at their next vote."""
        if not self.problem and self._agreement is not None:
            self.problem = why
            self._agreement.report_problem()
            self.release_weights()

    def end_restore(self) -> None:
        assert self.resumed is not None
        self.resumption.confirm()
        self._new_settings.apply()
        self._was_own = self.resumed.is_of_this_job
        self._stored = self.resumed.step
        self.resumption.end()
        self.iterators.resumes = False
        self.stops.announce()
        self.own_stop.restore_flags(self._setup.signalled, self._setup.events)
        self._check_restored(self._stored)
        if self.store is not None:
            self.store.release_resumed()
        self.check.begin_step(self._stored + 1)
        with self.disabling_on_error():
            self._carried.look(self.state.large.trained, counts=False)
        self.make_room()

    def expect(self, next_marks: dict[str, Any]) -> None:
        """Let the sources of a resumed loop check their next batches."""
        assert self.resumed is not None
        resume = self.iterators.resume
        resume.is_of_this_job = self.resumed.is_of_this_job
        resume.expected = next_marks
        left_out = self.left_out
        resume.lacks_value = lambda: left_out.has_changed
        resume.is_strict = resume.is_of_this_job and not self._job.is_inexact
        resume.doubt = self.resumption.doubt

    def note_reading(self, seconds: float) -> None:
        """Add the time for which a resume would read data again to the stated cost of a failure."""
        self._filler.note_reading(seconds)

    def reject(self, why: str) -> None:
        """Raise RuntimeError, because the restored boundary does not fit. A later job may have other data."""
        if self._was_own:
            raise resuming.unfit(self.folder.stem, why, is_own=True)

    def forget_rescue(self, why: str) -> None:
        """The script goes on from its own state."""
        if self.is_branching:
            launcher_link.refuse(f"{why}, so it would not continue the rescue")
        launcher_link.not_resumed(f"{why}, so the rescue is not used after all")
        self.resumption.forget()
        if self.script_files is not None:
            self.script_files.later.forget()
        reporting.note_unsaved_steps(0)
        self.check.forget()
        self._processes.begin(None)
        self.record.update(has_ended=False, last_point=sys.maxsize)

    def allow_end(self) -> None:
        """The loop may end without a new step, because the script's own state or stop may have been its last one."""
        self.resumption.inherited_step = None

    def leave(self, *, has_run_out: bool) -> None:
        """The script has left its loop. Its last boundary stays in the slots until another training needs them."""
        self._set_resting(False)
        self._guard = None  # it has the model
        if self.resumption.inherited_step is not None and not self._has_updated:
            resuming.note_look(self.folder.stem)
        has_only_looked = resuming.has_looked() and not self._has_updated
        if (not has_run_out and self.own_stop.may_be_why_it_leaves()) or has_only_looked:
            self.record = Record(None)  # the training has not ended
        self.own_stop.close()
        self.taken = None
        self.check.close()
        self._processes.close()
        if self.is_armed and not (has_run_out or self.is_copied):  # a survivor needs this rank's row
            self._channel.thread.wait(LAST_VOTES_S, for_others=True)
        self.release_weights()
        self._weights = list(map(weakref.ref, self.model.parameters()))
        if has_run_out and self.is_armed and not has_only_looked:
            self._record_last_boundary()
            launcher_link.send(messages.Advanced())
            self.make_room()
        if self.store is not None and (has_run_out or self.is_copied or not self.is_armed):
            self._let_go()

    def _let_go(self) -> None:
        """The script may free its model. Votes that are still open need no tensor."""
        assert self.store is not None
        assert self._agreement is not None
        self._agreement.close(is_updated=True)
        with self._channel.thread.turn:
            self.store.last = None
            self._copied.found = {}
            self._common = None
            del self.state, self._adapter, self.model, self._carried
            self._filler.let_go()

    def _finish(self) -> None:
        """Write the last boundary to the folder. All ranks are here, which was not certain after a `break`."""
        if self._agreement is not None:
            self.taken = None
            self._agreement.together(lambda: self.is_copied and self._filler.file_now(), has_ended=True)
        if self._loss is not None and self.is_armed:
            launcher_link.name_obstacle(NO_EXCHANGE.format(self._loss.why))
        if self.is_armed:
            self._record_last_boundary()
        self.close()

    def _record_last_boundary(self) -> None:
        if not self.record.fields.get("has_ended"):
            self.record_end(it for ref in self._weights if (it := ref()) is not None)
        whole = self._filler.whole_step
        last = self._stored - 1 if whole is None else min(self._stored - 1, whole)
        self.record.update(last_point=max(0, last))

    def _may_skip_steps(self) -> bool:
        return self.is_copied and worker.REHEARSAL not in os.environ

    def _arm(self) -> None:
        self._channel: SideChannel = open_channel(self._ranks)
        self._ranks = self._channel
        self._ranks.notice = self.left_out.notice
        self._carried = CarriedTensors(self.state.graph, only_averages=False)
        run.before_next.append(self._finish)
        self._filler = self._new_filler(tickets=LOOP_TICKETS if self.contents.size > 1 else 1)
        try:
            self._copy_with(self._filler, wait_for_copy=partial(self._channel.thread.wait, for_others=False))
        except NoRoom as why:
            self._do_without_copies(why)
        self._agreement = Agreement(self, self._channel, self._filler)

    def _can_do_without_copies(self) -> bool:
        return self.is_shared and not self._ranks.is_large and (self.sharing is None or self.sharing.is_uniform)

    def _do_without_copies(self, why: NoRoom) -> None:
        if not self._can_do_without_copies():
            raise why
        launcher_link.log_on_rank_0(
            f"{why}. So a survivor writes the state at a failure, and one after the update of a step goes back to the "
            "script's last checkpoint"
        )
        self._no_room = str(why)
        has_state = hasattr(self, "state")  # a late vote comes after `_let_go`
        self._write_at_failure(self.state.state_bytes() if has_state else 0)

    def _copy_each_step(self) -> None:
        """A loop has another store only if it has no room for copies."""
        raise NoRoom(self._no_room)

    def _in_store(self, call: Callable[[], bool]) -> bool:
        self.gap.close()
        self.submit()
        return self._agreement is not None and self._agreement.together(call)

    # ------------------------------------------------------------------------- `Training`, beside the training thread

    def guarded(self, call: Callable[[], object]) -> bool:
        if not self.is_armed or self._loss is not None:
            return False
        try:
            try:
                with meter.present.beside(), self._gpu.beside_training(None):
                    call()
            except NoRoom as why:
                self._do_without_copies(why)
        except Refused as why:
            self._give_up(str(why))
        except Exception as error:  # noqa: BLE001  a peer has died, or a GPU
            log_swallowed()
            self._loss = _Loss(why=reason(error), may_be_death=isinstance(error, ConnectionError))
            self._channel.abandon("" if self._loss.may_be_death else self._loss.why)
        return self.is_armed and self._loss is None

    def read(self, boundary: Boundary, ticket: Ticket | None, *, must_survey: bool) -> Reading:
        if boundary.on_gpu is not None:
            with clock.waiting():
                boundary.on_gpu.synchronize()
            nccl.check_groups()
        if self.store is not None:
            self.store.before_copy()
        copies = ticket is not None and ticket.slot is not None
        reading = Reading(step=boundary.step, places=boundary.places)
        if boundary.small is not None and not self.problem:
            with self.disabling_on_error():
                found = self._reading_of(boundary, boundary.small, must_survey=must_survey, copies=copies)
                if copies and found.division is not None:
                    self._mark(boundary, found.sharing)
                reading = found if boundary.probe.is_unchanged_quickly() else reading
        if reading.row is not None and self.store is not None:
            self.store.note_advance()
        if ticket is not None:
            self._answer(ticket, boundary, reading)
        return reading

    def compare(self, reading: Reading, ballots: list[Ballot] | None) -> None:
        """A small state is not divided, so that no copy of it depends on what the other ranks have."""
        assert reading.survey is not None
        self._adopt(reading.survey, reading.step, ballots, 0 if self._ranks.is_large else pace.SMALL_BYTES)
        self._filler.note_fallback(self._can_do_without_copies())

    def note_rows(self, rows: RankStates) -> None:
        self.left_out.print_new(rows)

    def offer(self, boundary: Boundary, row_of: Callable[[int], Stored]) -> None:
        assert self.store is not None
        self._mark(boundary, self.sharing)
        read = partial(self._contents, SavedStep(step=boundary.step), row_of, boundary.large)
        step = FinishedStep(step=boundary.step, target=self.folder.file(".pt"), probe=boundary.probe, read=read)
        self.store.end_update(step)

    def _reading_of(self, boundary: Boundary, small: dict[str, Any], *, must_survey: bool, copies: bool) -> Reading:
        row = self._packed_row(boundary, small)
        sent = self._row(row, with_buffers=True)
        sharing = None if self._needs_comparison(boundary.large) else self.sharing
        is_due = boundary.step // replicas.COMPARED_STEPS != self._surveyed // replicas.COMPARED_STEPS
        survey = None
        if sharing is None or must_survey or is_due or (boundary.is_audit and boundary.step != self._surveyed):
            survey = self._survey(boundary.large)
            self._surveyed = boundary.step
        return Reading(
            step=boundary.step,
            places=boundary.places,
            row=replace(row, left_out=self.left_out.stored()),
            sent=sent,
            sharing=sharing,
            common=0 if sharing is None else self._common_checksum(boundary.large, sharing),
            survey=survey,
            division=self._division(boundary.large, sharing) if copies else 0,
        )

    def _packed_row(self, boundary: Boundary, small: dict[str, Any]) -> RankRow:
        """Raises Refused."""
        try:
            if boundary.began is not self._began[0]:
                self._began = boundary.began, values.encode(boundary.began)
            position = values.encode(boundary.position)
            return RankRow(position=position, began=self._began[1], drawn=boundary.drawn).with_small(small)
        except Refused:
            raise
        except Exception as error:  # noqa: BLE001  the state has objects of the script
            raise Refused(f"a part of its state cannot be copied ({error!r})") from None

    def _common_checksum(self, large: dict[Key, Tensor], sharing: Sharing) -> int:
        if self._common is None or self._common.large is not large or self._common.sharing is not sharing:
            shared = large.keys() - sharing.own - set(self._vote.outvoted) if self.contents.size > 1 else set()
            self._common = _CommonProbe(large, sharing, ElementProbe(locals_of(large[key] for key in sorted(shared))))
        return self._common.probe.take().digest()

    def _division(self, large: dict[Key, Tensor], sharing: Sharing | None) -> int | None:
        """Before a comparison, a rank copies all its tensors, unless a large part of them may turn out to be common."""
        if sharing is not None:
            return sharing.division
        if self.sharing is not None and self.sharing.division:
            return None
        plain_bytes = sum(tensor.nbytes for tensor in large.values() if not shards.is_distributed(tensor))
        return None if self.contents.size > 1 and plain_bytes > pace.SMALL_BYTES else 0

    def _mark(self, boundary: Boundary, sharing: Sharing | None) -> None:
        if self.store is not None and self.is_copied:
            self._copied.found = boundary.large if sharing is None else sharing.copied_here(boundary.large)
            self.store.mark()

    def _answer(self, ticket: Ticket, boundary: Boundary, reading: Reading) -> None:
        if ticket.slot is None:
            self._filler.decline(ticket, boundary.step, ticket.reason)
        elif reading.row is None:
            self._filler.decline(ticket, boundary.step, Reason.UNREAD)
        elif reading.division is None:
            self._filler.decline(ticket, boundary.step, Reason.OTHER_TENSORS)
        else:
            step = SavedStep(step=boundary.step, unsaved_steps=ticket.gap - 1)
            small = self.contents.of_shard(step, {self._ranks.rank(): reading.row.stored()})
            common = _checksum(reading.division, reading.common) if reading.division else 0
            self._filler.copy_provisionally(ticket, boundary.step, small, Seal(*boundary.places, common))


def _checksum(*parts: object) -> int:
    return zlib.crc32(repr(parts).encode())
