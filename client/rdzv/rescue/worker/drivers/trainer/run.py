"""When the state of a trainer is read, and the replayed step with which the next round resumes from it.

A rescue has the weights after update N, and the position of the loop before step N. The next round makes step N again,
as a *replayed step*: the saved state then overwrites all that the step has computed. So the framework's own loop does
what follows an update, such as an evaluation, a checkpoint or the end of an epoch. DDP also orders its buckets in that
step, on which the rounding of its sums depends.

    begin_step → begin_update → end_update → after_hooks, after each group of hooks → end_step

Hooks may change large state, like an average of the weights. It is saved as it was after the last group, and put back
after each one up to there. After `end_step`, which precedes an evaluation or a save, it must not change: the repeated
evaluation would see other values.

A healthy job reads only the steps that its plan saves. `plan_step` decides that before a step takes its first batch,
because a saved step has the position from there.
"""

from __future__ import annotations

import os
import pickle
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import replace
from enum import Enum, auto
from functools import partial
from pathlib import Path
from typing import Any, NoReturn, TypeVar

from torch import Tensor

from rdzv.api import reporting, stopping
from rdzv.api.links.link import is_secondary
from rdzv.compat import loader_private
from rdzv.compat.swallowed import log_swallowed, suppress
from rdzv.page.layout import RESCUE
from rdzv.rescue.observer import GraphPart
from rdzv.rescue.worker import launcher_link, messages, rehearsal, resuming
from rdzv.rescue.worker.adapter import Adapter
from rdzv.rescue.worker.budget import meter
from rdzv.rescue.worker.capture.large_state import UPDATED
from rdzv.rescue.worker.check.carried import CarriedTensors
from rdzv.rescue.worker.contract import Compared, Facts
from rdzv.rescue.worker.drivers import meeting
from rdzv.rescue.worker.drivers.trainer import exporting
from rdzv.rescue.worker.drivers.trainer.checkpoints import Written
from rdzv.rescue.worker.drivers.trainer.extensions import Hooks, Reloading, SharedReader
from rdzv.rescue.worker.drivers.trainer.files import TrainerFiles
from rdzv.rescue.worker.drivers.trainer.interface import AgreedStop
from rdzv.rescue.worker.drivers.trainer.loaders import TrainerLoaders
from rdzv.rescue.worker.drivers.trainer.observed import ObservedState
from rdzv.rescue.worker.drivers.trainer.step import Step, Treatment, nothing_shared
from rdzv.rescue.worker.files import reading, room
from rdzv.rescue.worker.files.writer import Contents
from rdzv.rescue.worker.formats.module_lists import ListRestore, restore_of
from rdzv.rescue.worker.guards import replicas, unseen_updates
from rdzv.rescue.worker.identity.record import Record
from rdzv.rescue.worker.restore import Restore, ResumedStep
from rdzv.rescue.worker.resume_check import CHECKED_STEPS
from rdzv.rescue.worker.run import Run
from rdzv.rescue.worker.saved_step import SavedStep, Stored
from rdzv.rescue.worker.stores.store import FinishedStep, Store
from rdzv.rescue.worker.tensor_keys import Key
from rdzv.rescue.worker.torch_hooks import TorchHooks
from rdzv.state import exchange, shards, tensors, values
from rdzv.state.errors import NoRoom, Refused
from rdzv.state.exchange import RankStates
from rdzv.state.finite import are_finite, is_capturing

T = TypeVar("T")

STEPS_WITHOUT_UPDATE = 8  # a trainer may begin a step, and then find that its epoch has ended
NO_UPDATE = "the hook for the updates of its trainer was not called"
DRY_RUN_STEP = 3  # in which a rescue is put together once, so that an obstacle is named before the first failure
WITHOUT_SLOTS = "%s. So each step is read, and a survivor writes the last one at a failure"


class _Stage(Enum):
    REPLAYING = auto()  # from the beginning until the update of the replayed step
    RESTORING = auto()  # the hooks after that update run, and the rescue overwrites what they change
    REFRESHING = auto()  # the hooks after an update run, and the saved step follows what they change
    STEPPING = auto()  # the saved step is final until the next update
    ENDED = auto()


class TrainerRun(Run):
    """The `Run` of one call of a trainer's `train()` or `fit()`. interface.py and extensions.py describe it."""

    def __init__(self, adapter: Adapter, restore_shared: Callable[[Any], object] = id) -> None:
        super().__init__(adapter)
        self._ranks.waits_before_steps = False  # `_read_row` does
        self.loaders = TrainerLoaders(self, self._ranks, self._processes)
        self.files = TrainerFiles(self, self._ranks)
        self.observed = ObservedState(self, lambda: self._restore)
        self._reloads: Reloading | None = None
        self._stage, self._restore_shared = _Stage.STEPPING, restore_shared
        self._restore: Restore | ListRestore | None = None
        self._step = Step()
        self._carried: CarriedTensors | None = None
        self._update = Step()  # that of the last update. Without `rows`, no store gets it
        self._large: dict[Key, Tensor] = {}
        self._is_requested = False  # the next step is saved, whatever the interval is
        self._planned: bool | None = None  # the result of `plan_step`, until that step begins
        self._uncompared = 0  # steps since the last comparison of the replicas that was due
        self._is_unreduced = False  # DDP has not finished the reduction of a step
        self.counted_step: Step | None = None  # the present one, while the gap is open
        self._quiet_steps = 0  # see `Store.quiet_steps`
        self.gap.at_open.append(self._take_hooks_off)
        self.exports = False
        self._may_end = False  # the trainer has announced a pause or its end after the present step
        self._guards, self._skipping = ExitStack(), ExitStack()  # until the end; until the first step

    @property
    def hooks(self) -> Hooks:
        """This part has no class, because its calls depend on the stage of the step."""
        return self

    @property
    def is_replaying(self) -> bool:
        return self._stage is _Stage.REPLAYING

    @property
    def _has_ended_before(self) -> bool:
        return self.resumed is not None and self.resumed.is_final

    def resume(self, asked: str | None, *, asks_newest: bool, advice: str) -> str | None:
        checkpoint = super().resume(asked, asks_newest=asks_newest, advice=advice)
        self._stage = self._stage if self.resumed is None else _Stage.REPLAYING
        if self.resumed is not None or checkpoint is not None:
            self._guards.enter_context(self._skipping).callback(loader_private.before_each_fetch(reporting.note_skip))
        self.exports = self.is_branching and bool(self._job.export)
        self.files.former_folders = self.resumption.chosen.former_folders
        if self.resumption.chosen.has_ended:
            self.files.read_end(has_later=self.resumption.chosen.has_later)
        return checkpoint

    @meter.metered
    def begin(self, make_loaders: Callable[[], object] = bool, reloads: Reloading | None = None) -> None:
        self._reloads = reloads
        super().begin()
        if self.is_armed:
            with self.starting():
                self._carried = CarriedTensors(self.state.graph, only_averages=True)
                self.follow_files(self._guards, TorchHooks, lambda: self._step.number)
                self.gap.reserve_hook(self._guards)
            self.end_start()
        guard = self.guard_updates(
            step=lambda: None if self.is_replaying else self._step.number,
            batch=lambda: self._step.batch,
            finished=lambda: self._update.number,
        )
        self._guards.callback(guard.close)
        stopping.before_stop(self._needs_step_before_stop)
        self._guards.callback(stopping.before_stop, None)
        if (saved := self.resumed) is not None:
            self._restore = restore_of(saved, self.state)
        with meter.present.of_script():
            make_loaders()
        if self._restore is not None:
            with self.restoring():
                self._restore.restore_weights()  # for the loss that the replayed step logs
            self.loaders.restore_made()
            if self.file_check is not None and not self.exports:
                self.file_check.guard_top()

    def save_soon(self) -> None:
        self._is_requested = True

    def before_counting(self, take_off: Callable[[ExitStack], object]) -> None:
        self.gap.at_open.append(take_off)

    def plan_step(self, *, must_save: bool = False) -> bool:
        store = self.store
        has_work = must_save or self._is_requested or self.files.checkpoints.is_unsettled
        if self._quiet_steps > 0 and store is not None and store.is_armed and not (has_work or store.guard.is_asked):
            if not self.gap.is_open:
                self._open_gap()
            store.guard.active_at = time.monotonic()
            self._planned = False
            return False
        self._end_counting()
        self.end_step()
        if self.is_off and self._guard is not None:
            self._guard = None
            self._guards.close()
            self.stops.withdraw()
        if self.files.checkpoints.is_unsettled:
            self.files.checkpoints.settle(self.record)
        self._may_end = must_save
        is_requested = must_save or self._is_requested or self._must_read()
        is_read = self.store is None or not self.is_armed or self.store.needs_next_step(is_requested=is_requested)
        self._is_requested = False
        self.loaders.plan_step(is_read=is_read)
        self._planned = is_read and self.is_armed
        return self._planned

    def begin_step(self, step: int, batch: str, shared: SharedReader = nothing_shared) -> None:
        is_read = self.plan_step() if self._planned is None else self._planned
        self._planned = None
        if self.counted_step is not None:
            self.counted_step.number = step
            return
        if is_read or not self.is_armed:
            treatment = Treatment.REPLAYED if self.is_replaying else Treatment.SAVED
        else:
            treatment = Treatment.RECORDED if self._skipped < CHECKED_STEPS else Treatment.COUNTED
        reads = self._step.reads
        self._step = Step(treatment=treatment, number=step, batch=batch, reads=reads, gap=self._skipped, shared=shared)
        self._set_resting(treatment is Treatment.COUNTED)
        if self._step.is_read:
            self._begin_read_step()
        elif self.store is not None:
            self.store.guard.skip_step()

    @meter.metered
    def _begin_read_step(self) -> None:
        self.check_weights()
        self._step.reads += 1
        if self._step.reads == 1 and self.file_check is not None:
            self.file_check.end_top()
        self.pause()
        if self._step.reads == STEPS_WITHOUT_UPDATE and self.is_replaying:
            raise RuntimeError(f"rdzv: cannot resume: {NO_UPDATE}")
        if (
            self._step.reads == STEPS_WITHOUT_UPDATE
            and self.store is not None
            and self.is_armed
            and self.sharing is None
        ):
            self.store.give_up(NO_UPDATE)
        if self.store is not None and self.is_armed and unseen_updates.is_captured(self.model):
            self.store.give_up(unseen_updates.CAPTURED)
        if self.is_armed and self._step.is_audit:
            with self.disabling_on_error():
                self.state.large.watch_until_update()

    def note_batch(self, batch: T) -> T:
        self.check.note_batch(batch)
        return batch

    @meter.metered_unless_resting
    def begin_update(self) -> None:
        if self.counted_step is None:
            self._begin_followed_update()

    def _begin_followed_update(self) -> None:
        self._new_settings.confirm()
        self._check_reduction()
        if not self._step.is_read:
            self._skip_update()
            return
        self._skipping.close()
        if is_capturing():  # the next step gives up
            return
        if self.is_armed:
            self.check.note_update(self.state.optimizers)
            if self.state.objects.masters is None and self._guard is not None:  # otherwise the update is over
                self._guard.look_ahead()
            self.state.large.before_update()
        self._step.own = self.loaders.read(is_audit=self._step.compares_all)
        self._step.rows = None
        if self._restore is not None and self.resumed is not None and self.is_replaying:
            self._require_place(self.resumed)
            with self.restoring():
                self._adapter.seek(self.resumed.position)
                self._restore.restore_rank_state()
            self.own_stop.restore_flags(self._setup.signalled, self._setup.events)
            if self._reloads is not None:
                self._reloads.rebind()
        store = self.store
        self._step.rows = self._exchange_rows()
        if self.store is not store:  # the slots have failed, and a survivor needs the rows
            self._step.rows = self._exchange_rows()
        if self._step.rows is not None:
            self.check.flush()
            self.left_out.print_new(self._step.rows)

    def _require_place(self, saved: ResumedStep) -> None:
        """Return only if the replayed step is at the place of the saved one."""
        chosen = self.resumption.chosen
        is_alike = saved.size == exchange.size() and chosen.is_alike and not self.is_branching
        self.resumption.require(Facts(place=Compared(self._setup.batch, self._step.batch), is_alike=is_alike))
        if self.resume_check.changed.data and self._setup.batch:
            launcher_link.log_on_rank_0(f"the saved step had {self._setup.batch}, and goes on as {self._step.batch}")

    def count_update(self, step: int) -> None:
        assert self.store is not None
        self._update.number = step
        self._skipped += 1
        self._uncompared += 1
        self._quiet_steps -= 1
        self.gap.steps += 1
        self.store.count_step(step)

    @meter.metered_unless_resting
    def end_update(self, step: int) -> None:
        if self.counted_step is not None:
            self.count_update(step)
            return
        self._has_skipped = not self._step.is_read
        self._uncompared += 1
        self._update = (
            replace(self._step, number=step, is_final=self._has_ended_before)
            if self._step.is_read
            else Step(number=step)
        )
        self._step.rows = None
        self.stops.note_step(step)
        self.files.note_update(step)
        if not self._step.is_read:
            self._end_skipped_update(step)
            return
        self._skipped = 0
        if is_capturing():
            return
        is_replayed = self.is_replaying
        self._step.treatment = Treatment.SAVED  # for a second update in this step
        meter.present.note_update()
        self.check.begin_step(step + 1)
        if self._restore is not None and is_replayed:
            with self.restoring():
                self._restore.restore_optimizer()
        self._stage = _Stage.RESTORING if is_replayed else _Stage.REFRESHING
        self.after_hooks()

    @meter.metered_unless_resting
    def after_hooks(self) -> None:
        """Take the large state again, because hooks may have changed it since the update."""
        if self._stage in (_Stage.RESTORING, _Stage.REFRESHING):
            self._update.refreshes += 1
            if self.resumed is not None:
                self._restore_large(is_last=self._update.refreshes >= self.resumed.refreshes)
            elif self._update.refreshes == 1:
                self._look_at_carried(counts=False)
            self._offer(is_first=self._update.refreshes == 1)

    @meter.metered_unless_resting
    def end_step(self) -> None:
        if self._stage is _Stage.RESTORING:
            self._restore_large(is_last=True)
        if self._stage is _Stage.REFRESHING:
            self._stage = _Stage.STEPPING
            self._check_hooks()
            self._settle()

    def export(self, name: str, save: Callable[[Path], object]) -> NoReturn:
        exporting.write(self._ranks, name, save)
        self.close()
        self._ranks.barrier()
        launcher_link.end_script()

    def between_steps(self, step: int, stop: AgreedStop | None = None) -> None:
        if self.exports:
            launcher_link.refuse("only Transformers, Lightning and torchtitan can write their checkpoint")
        if stop is not None and stop.is_due and not self.must_compare_all:  # otherwise the stop is put off
            if not stop.leaves:
                self.save_now()
            elif self.stop(must_save=True):
                stop.go_on()
        self.after_step(step, asks_to_stop=stop is None)

    def release_weights(self, *, is_update: bool = False) -> None:
        if not is_update:
            self._end_counting()
        if self.store is not None and self.store.is_armed:
            (self.state.large.before_update if is_update else self.check.note_pause)()
            self.store.release_weights(is_update=is_update)

    def swap(self, swap: Callable[[], None]) -> None:
        if self.store is not None and self.store.is_armed:
            self.store.swap(swap)
        else:
            swap()

    @contextmanager
    def saving(self, path: str, step: int, *, can_resume: bool) -> Iterator[None]:
        """Record a regular checkpoint that the block writes, so that a script without code to resume can go back."""
        if self.is_off:
            yield
            return
        path, began_at = os.path.abspath(path), time.monotonic()
        rehearsal.note(rehearsal.CHECKPOINT)
        self._end_counting()
        self.check_weights()
        self._is_requested |= self._has_skipped
        self.release_weights()
        if self.record.is_kept:
            room.give_way()
            self.files.checkpoints.settle(self.record)  # it may have been written in the background
            self.record.begin_checkpoint(path, step)
        with nullcontext() if self.script_files is None else self.script_files.paused():
            yield
        can_resume &= not self._is_unreduced and (self._step.is_read or self._reductions.check_finished())
        if can_resume and self.store is not None:
            self.store.note_checkpoint(time.monotonic() - began_at)
        is_finite = self._ranks.all(are_finite(self.state.trained(), may_mask=True)) if self.is_copied else None
        can_resume = can_resume and self.is_shared and self.record.is_kept
        if can_resume and is_finite is None:
            is_finite = are_finite((it for it in self.model.parameters() if it.requires_grad), may_mask=True)
        self.files.checkpoints.add(self.record, Written(path, step, can_resume, bool(is_finite)))

    def finish(self) -> None:
        """Save the last step, before the framework loads the best model. A restart runs the script from its first
        line, so a failure in a later training or evaluation would repeat this one. The launcher removes the file."""
        self._require_replay()
        self._end_counting()
        self.check_weights()
        rehearsal.note(rehearsal.END)
        self._stage = _Stage.ENDED
        stopping.end_delay()
        has_only_looked = self._update.number == self.resumption.inherited_step and not self._may_end
        if has_only_looked:
            resuming.note_look(self.folder.stem)
            self.record = Record(None)
            self.close()
            return
        may_be_stop = self.own_stop.may_be_why_it_leaves() or stopping.is_prepared()
        if may_be_stop and self._has_skipped:
            self.record = Record(None)  # an end that a signal causes is not the end of the training
        self.files.note_finish(None if may_be_stop else self._update.number, has_all_weights=self._has_all_weights())
        if self._update.treatment is Treatment.REPLAYED:  # its rescue does not say that the training has ended
            self._update.treatment = Treatment.SAVED
            self._offer(is_first=False)
        if self.store is not None:
            with reporting.phase(RESCUE):
                self._save_end(self.store)
            launcher_link.send(messages.Advanced())
            self.make_room()
        self.close()

    def close(self, error: BaseException | None = None) -> None:
        """If a peer is the reason of the error, the launcher will ask for the state. Otherwise the script may free the
        model, and try again."""
        self._end_counting()
        if isinstance(error, SystemExit) and self.own_stop.may_be_why_it_leaves():
            self._save_at_exit()
        if error is not None:
            self._stage = _Stage.STEPPING
            if self.store is not None and is_secondary(error):
                self.store.arrive()
                return
            if self.store is not None and isinstance(error, Exception):
                self.store.close_with(error)
                self.store = None
        with nullcontext() if error is None else suppress(Exception):  # that error must reach the script
            self._guards.close()
        self._require_replay()
        with nullcontext() if error is None else suppress(Exception):
            self.loaders.close()
            self._carried = None
            super().close()
        self._step = Step(number=self._step.number)
        self._update = Step(number=self._update.number)
        self._restore = None
        self._large = {}

    def _take_hooks_off(self, stack: ExitStack) -> None:
        self.counted_step = self._step
        stack.callback(setattr, self, "counted_step", None)
        self.loaders.take_hooks_off(stack)
        if self.store is not None:
            stack.callback(self.store.guard.skip_steps)

    def _end_counting(self) -> None:
        """Let the rest of the present step, and the next one, make all their calls."""
        self._quiet_steps = 0
        self.gap.close()

    def _in_store(self, call: Callable[[], bool]) -> bool:
        self._end_counting()
        return call()

    def _check_reduction(self) -> None:
        """Save nothing after an update that DDP has not averaged. Other ranks may wait in DDP, so this is no vote."""
        if self.store is None or not self.is_armed or self.is_replaying:
            return
        self._reductions.note_update()
        if not self._reductions.check_finished():
            self._is_unreduced = True
            self._step.treatment = Treatment.SAVED
            self.store.close()

    def _needs_step_before_stop(self) -> bool:
        """A callback of the script may leave at once, and only a step that was read can be saved then."""
        store = self.store
        if store is None or not store.is_armed or not self._has_skipped:
            return False
        self._is_requested = True
        if not self.own_stop.is_due_since(self._update.number):
            return False
        can_wait = self.stops.script_asks_each_step and store.has_short_steps
        return can_wait and self.own_stop.may_wait(self._ranks)

    def _save_at_exit(self) -> None:
        """Save the last step if the script leaves after it on all ranks. A settled one is in the slots already."""
        store = self.store
        if store is None or not store.is_armed or self._has_saved_stop:
            return
        step = None
        is_copied = self.is_copied and self._stage is not _Stage.REFRESHING
        if store.last is not None and not store.guard.is_updating and not is_copied:
            with suppress(Refused):
                store.last.verify()
                step = store.last.step
        if meeting.all_stop(f"{self.folder.stem.name}/exit", step, self.contents.size):
            self.save_now()
        elif self._has_skipped:
            store.name_missed_stop()

    def _save_end(self, store: Store) -> None:
        is_unsaved = self._has_skipped or (self._start.is_repeat and self.is_copied and store.last is not None)
        if not is_unsaved:
            self.files.has_last_step = store.save_now(is_final=True)
            if self.store is not store and self.store is not None:  # the slots have failed, and a survivor writes it
                self._offer(is_first=False)
                self.files.has_last_step = self.store.save_now(is_final=True)
        elif self.is_armed and (step := store.file_last_snapshot()) is not None:
            self.files.note_end_in_gap(step)

    def _has_all_weights(self) -> bool:
        """Return whether one rank can save the model for all."""
        if not self.is_copied:
            return True
        is_sharded = self.state.objects.needs_copies or any(map(shards.is_distributed, self.model.parameters()))
        return not is_sharded and self.sharing is not None and self.sharing.is_uniform

    def _skip_update(self) -> None:
        self.check.note_update(self.state.optimizers)
        self.loaders.skip()
        if self.store is not None:
            self.store.skip_update()

    def _end_skipped_update(self, step: int) -> None:
        self._skipped += 1
        meter.present.note_update()
        if self._skipped < CHECKED_STEPS:
            self.check.begin_step(step + 1)
        else:
            self.check.skip_step()
        if self.store is not None and self.store.is_armed:
            self.store.skip_step(step)
            may_count = self._step.treatment is Treatment.COUNTED and self._may_count() and not self.files.had_ended
            self._quiet_steps = self.store.quiet_steps if may_count else 0

    def _exchange_rows(self) -> RankStates | None:
        def is_flagged() -> bool:
            return self._needs_comparison(self.state.large.found())

        self._allow()
        if self.store is None:
            return None
        with tensors.fetching(self._ranks.collectives.wait) as fetch:
            return self.store.begin_update(partial(self._read_row, fetch), is_flagged)

    def _arm(self) -> None:
        is_sharded = self.state.objects.needs_copies or any(map(shards.is_distributed, self._copied.found.values()))
        # In a large job, no survivor has the small state of all ranks.
        # A bucket is for the loss of all hosts, which leaves no survivor.
        self._needs_slots = (
            self._ranks.any(self._job.bucket) or is_sharded or not self.is_shared or self._ranks.is_large
        )
        try:
            self._copy_each_step()
        except NoRoom as why:
            if self._needs_slots:
                raise
            self._leave_slots(str(why))

    def _copy_each_step(self) -> None:
        self._copy_with(self._new_filler(), fall_back=self._leave_slots)

    def _leave_slots(self, why: str) -> None:
        """All ranks call this."""
        launcher_link.log_on_rank_0(WITHOUT_SLOTS % why)
        self._write_at_failure(self.state.state_bytes())
        if self.sharing is not None:
            self.loaders.note_replicas()

    def _allow(self) -> None:
        if self.store is not None:
            self.store.allow(self._allowed_interval_s(), has_fallback=self._has_fallback())

    def _has_fallback(self) -> bool:
        return not self._needs_slots and self.sharing is not None and self.sharing.is_uniform

    def _unread(self) -> dict[str, float]:
        return super()._unread() | self.loaders.unread()

    def _require_replay(self) -> None:
        """Raises RuntimeError if the trainer has ended without its replayed step, and so with wrong weights."""
        if self.resumed is not None and self.is_replaying:
            if self.is_branching:
                launcher_link.refuse(f"the training ends before step {self.resumed.step}, which the rescue has")
            raise RuntimeError(f"rdzv: the training ends before the step of its rescue: remove {self.resumed.path}")

    def _look_at_carried(self, *, counts: bool) -> None:
        if self._carried is not None and self.is_armed:
            with self.disabling_on_error():
                self._carried.look(self.state.large.trained, counts=counts)

    def _check_hooks(self) -> None:
        """Record which averages the hooks after the update have changed. A replayed step compares that."""
        self._look_at_carried(counts=True)
        if self._carried is None or (changes := self._carried.take()) is None or self._update.rows is None:
            return
        is_replay = self._update.treatment is Treatment.REPLAYED
        if is_replay:
            with self.disabling_on_error():
                changes.ignored |= self._carried.copies_of_weights()
        self.check.note_changes(changes, is_replay=is_replay)

    def _restore_large(self, *, is_last: bool) -> None:
        assert self._restore is not None
        assert self.resumed is not None
        self._look_at_carried(counts=True)
        with self.restoring():
            self._restore.restore_large(is_last=is_last)
        self._new_settings.apply()
        self._look_at_carried(counts=False)
        if is_last:
            self._restore_shared(self.resumed.shared)
            self._check_restored(self.resumed.step)
            self.resumption.end()
            self._restore = None
            self._stage = _Stage.REFRESHING
            self._ranks.barrier()  # all ranks have read the file
            self.make_room()
            if self.store is not None:  # the replayed step may save a checkpoint
                self.store.release_resumed()

    def _read_row(self, fetch: Callable[[object], None], with_buffers: bool) -> Stored:
        """Raises Refused."""
        if self.problem:
            raise Refused(self.problem)
        if self._reloads is not None:
            self._step.own = replace(self._step.own, loaders=self._reloads.read())
        position = self._adapter.position()
        parts, audits = [GraphPart.OBJECTS], self._step.is_audit
        small = self._read_step(
            self._step.number,
            parts,
            is_audit=audits,
            fetch=lambda it: fetch((it, position)),
            gap=self._step.gap,
            batch=self._step.batch,
        )
        self._step.own = replace(self._step.own, position=position).with_small(small)
        if self._step.reads == DRY_RUN_STEP:
            reading.check_readable(position)
            self._try_shared()
        encoded = values.encode(position)
        sent = self._row(self._step.own, with_buffers, position_bytes=len(encoded))
        if self.contents.is_apart:  # the exchange does not copy it then
            self._step.own = replace(self._step.own, position=pickle.loads(encoded))
        return sent

    def _try_shared(self) -> None:
        """Raises Refused if no store could save what the adapter knows for all ranks."""
        shared = None
        try:
            shared = self._step.shared(is_copied=self.is_copied, is_dry_run=True)
            reading.check_readable(shared)
        except Refused:
            if shared is not None or not (self.is_copied and self._has_fallback()):
                raise
            log_swallowed()  # a copy fails in the same way, and a survivor then takes over
        except Exception:  # noqa: BLE001  a hook of the script may need the first evaluation
            log_swallowed()

    def _compare(self, large: Mapping[Key, Tensor], step: int) -> None:
        """Find out which tensors differ between the ranks after this step. Raises Refused on all ranks."""
        before = self.sharing
        if self._adopt(self._survey(large), step) is not before:
            self.loaders.note_replicas()
            self._allow()

    def _offer(self, *, is_first: bool) -> None:
        """Give the store the last update, with the large state of this moment."""
        update = self._update
        if update.rows is None or self.store is None or not self.store.is_armed:
            return
        state, step = self.state, None
        self.store.guard.begin_update()
        with self.disabling_on_error():
            if is_first:
                update.updated = state.parts(UPDATED, is_audit=self._step.compares_all)
                self.left_out.note(state.left_out(UPDATED))
            elif state.graph.new_large(GraphPart.OBJECTS):  # a hook may have replaced them
                state.parts([GraphPart.OBJECTS], is_audit=False)
            self._large, probe = state.large.settled(keeps_addresses=self.is_copied)
            if update.treatment is Treatment.SAVED and not (update.is_final or self.problem):
                read = self._reader(update, self._large, self._update.refreshes)
                step = FinishedStep(
                    step=update.number,
                    target=self.folder.file(".pt"),
                    refreshes=update.refreshes,
                    probe=probe,
                    read=read,
                )
        try:
            if is_first and update.rows.is_flagged:
                self._compare(self._large, update.number)
            if self.sharing is not None and self.is_copied:
                self._copied.found = self.sharing.copied_here(self._large)
            self.store.end_update(step)
        except Refused as why:
            self.store.give_up(str(why))

    def _settle(self) -> None:
        if self.store is None or not self.store.is_armed or self.sharing is None:
            return
        step = self.store.last
        try:
            if self._step.is_audit or self._uncompared >= replicas.COMPARED_STEPS:
                self._uncompared %= replicas.COMPARED_STEPS
                self._compare(self._large, self._step.number)
                self._copied.found = self.sharing.copied_here(self._large)
            self.store.end_update(step, is_settled=True)
        except Refused as why:
            self.store.give_up(str(why))

    def _reader(self, update: Step, large: dict[Key, Tensor], refreshes: int) -> Callable[[], Contents]:
        def read() -> Contents:
            rows = update.rows
            assert rows is not None
            step = SavedStep(
                step=update.number,
                is_final=self._stage is _Stage.ENDED,
                refreshes=refreshes,
                unsaved_steps=0 if self.store is None else self.store.unsaved_steps,
                read_updated=partial(values.encode, update.updated),
                shared=update.shared(is_copied=self.is_copied, is_dry_run=False),
            )
            return self._contents(step, lambda rank: update.own.filled(rows[rank]), large)

        return read
