"""Lead the steps of one training into a store, from its beginning to a stop or its end.

A driver has a subclass, which decides at which moment of a step the state is read.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Collection, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import replace
from typing import Any

import msgspec
from torch import Tensor
from torch.nn import Module

from rdzv.api import reporting, stopping, worker
from rdzv.compat.swallowed import suppress
from rdzv.page import sigterm
from rdzv.page.layout import RESCUE
from rdzv.rescue.observer import GraphPart, spelled
from rdzv.rescue.storage import posting
from rdzv.rescue.storage.core.manifest import NAMES
from rdzv.rescue.storage.core.recognition import SHARDED
from rdzv.rescue.storage.core.retention import SPARE_BYTES
from rdzv.rescue.storage.core.settings import ACCUMULATION, Change
from rdzv.rescue.storage.errands import GiveUp
from rdzv.rescue.storage.mover_calls import key_of
from rdzv.rescue.storage.places import slots
from rdzv.rescue.storage.places.files import Files
from rdzv.rescue.storage.places.folder import NO_PLACE
from rdzv.rescue.worker import (
    file_check,
    folder_change,
    job,
    launcher_link,
    new_settings,
    rehearsal,
    resuming,
    sharing,
    start_errors,
)
from rdzv.rescue.worker.adapter import Adapter, Objects
from rdzv.rescue.worker.budget import meter
from rdzv.rescue.worker.budget.step_budget import StepBudget
from rdzv.rescue.worker.capture.training_state import TrainingState
from rdzv.rescue.worker.check.stale_steps import LAST_LOOK_S, PossiblyStaleSteps
from rdzv.rescue.worker.data.processes import ProcessStates
from rdzv.rescue.worker.data.script_iterators import Iterators
from rdzv.rescue.worker.files import attachments, room, unshared
from rdzv.rescue.worker.files.attachments import Content
from rdzv.rescue.worker.files.writer import Contents
from rdzv.rescue.worker.formats import object_names, shared_paths
from rdzv.rescue.worker.gap import Gap
from rdzv.rescue.worker.guards.non_finite import Guarded, NonFiniteGuard
from rdzv.rescue.worker.guards.reductions import Reductions, Replication
from rdzv.rescue.worker.guards.replicas import ReplicaVote
from rdzv.rescue.worker.identity import fingerprints
from rdzv.rescue.worker.identity.record import Record
from rdzv.rescue.worker.own_stop import OwnStop
from rdzv.rescue.worker.process import parameters
from rdzv.rescue.worker.process.repeated_files import RepeatedFiles
from rdzv.rescue.worker.process.watch import ProcessWatch
from rdzv.rescue.worker.replica_groups import Ballot
from rdzv.rescue.worker.restore import ResumedStep
from rdzv.rescue.worker.resume_check import ResumeCheck
from rdzv.rescue.worker.resumption import Resumption
from rdzv.rescue.worker.saved_step import RankRow, SavedStep, Stored
from rdzv.rescue.worker.script_files import Loop, ScriptFiles
from rdzv.rescue.worker.setups import Setup
from rdzv.rescue.worker.step_contents import StepContents
from rdzv.rescue.worker.stores.gpu import Gpu
from rdzv.rescue.worker.stores.slots import reporter
from rdzv.rescue.worker.stores.slots.filler import SlotFiller, Start
from rdzv.rescue.worker.stores.slots.parts import ShardTensors
from rdzv.rescue.worker.stores.slots.store import SlotStore
from rdzv.rescue.worker.stores.slots.writes import Target
from rdzv.rescue.worker.stores.store import Store
from rdzv.rescue.worker.stores.survivor.store import SurvivorStore
from rdzv.rescue.worker.tensor_keys import MOMENT, WEIGHT, Key
from rdzv.rescue.worker.torch_hooks import TorchHooks
from rdzv.state import exchange, shards, values
from rdzv.state.errors import NoRoom, Refused, reason
from rdzv.state.exchange import Exchange
from rendezvousd.common.text import listed

_running: list[None] = []
before_next: list[Callable[[], None]] = []  # all ranks call these when the next training begins


@contextmanager
def outermost() -> Iterator[bool]:
    """Yield False inside another training: a callback trains another model, and is repeated with its step."""
    _running.append(None)
    try:
        yield len(_running) == 1
    finally:
        _running.pop()


class Run:
    """Follows one training. All ranks call `resume`, `begin`, the methods of a subclass in each step, and `close`."""

    _is_loop = False

    def __init__(self, adapter: Adapter) -> None:
        self.resumption = Resumption()
        self.folder = self.resumption.folder  # until `resume`
        self.record = Record(None)
        self.is_shared = False  # all nodes see the folder
        self.length: int | None = None  # the end of a loop's range
        self.data_lengths: dict[str, int] = {}  # the samples of each data set, on rank 0
        self.problem = ""  # an obstacle of this rank, which the next exchange reports to all
        self.is_off = False  # it has printed that it cannot save this training
        self.model = Module()  # until `resume`
        self._data: object = None  # of its `Description`, from `resume` until `begin`
        self._bugs = start_errors.Start()
        self._adapter = adapter
        self._job = job.present()
        self._ranks = Exchange()
        self._gpu = Gpu()
        self._is_rehearsal = worker.REHEARSAL in os.environ

        # What a step has:
        self.contents = StepContents()
        self.script_files: ScriptFiles | None = None  # from `follow_files` on
        self._setup = Setup()
        self._processes = ProcessStates()
        self._first_read_at = 0.0

        # Where it goes:
        self.store: Store | None = None
        self.sharing: sharing.Sharing | None = None  # of the last comparison
        self._compared: tuple[list[Key], bool] = [], False  # the tensors of that comparison, and `is_apart`
        self._copied = ShardTensors()
        self._start = Start()
        self._vote = ReplicaVote()
        self._reductions = Reductions()

        # Which steps are read:
        self.gap = Gap()
        self.must_compare_all = False  # in the next step, also if that is no audit
        self._budget = StepBudget()
        self._has_skipped = False  # the capture of the last step
        self._skipped = 0  # such steps in a row
        self._guard: NonFiniteGuard | None = None
        meter.present = meter.Budget(self._job.budget, compares_all=self._is_rehearsal).start()

        # A stop:
        self.stops = stopping.StopCaller(stopping.calls())
        self.own_stop = OwnStop()
        self._has_put_off = False  # the ranks make one more step before they stop
        self._has_saved_stop = False

        # A resume:
        self.resume_check = ResumeCheck(self.resumption, self._processes)
        self.check = self.resume_check.steps
        self.left_out = self.resume_check.left_out
        self.file_check: file_check.FileCheck | None = None
        self._new_settings = new_settings.NewSettings(self.restoring)
        self._ranks.notice = self.left_out.notice

    @property
    def resumed(self) -> ResumedStep | None:
        """The saved step, until it is restored."""
        return self.resumption.step

    @property
    def is_armed(self) -> bool:
        return self.store is not None and self.store.is_armed

    @property
    def is_copied(self) -> bool:
        """Whether each step is copied into slots."""
        return self.store is not None and self.store.is_copying

    @meter.metered
    def resume(self, asked: str | None, *, asks_newest: bool, advice: str) -> str | None:
        """Return the regular checkpoint to resume from, or set `resumed`. `asked`: the checkpoint that the script has
        chosen. `advice`: how a script asks for the newest."""
        shared_paths.until_next.close()
        while before_next:
            before_next.pop()()
        request = resuming.Request(path=asked, asks_newest=asks_newest, advice=advice, place=self.contents.place)
        with self._bugs.guarded():
            description = self._adapter.identity()
            self.model = description.model
            self.resumption.name(description, request)
        if problem := self._bugs.agree(may_have_step=resuming.may_have_step()):
            self.problem = problem
            return asked
        self._data = description.data
        self.resumption.has_checkpoint = asked is not None
        self.resumption.choose(self._ranks)
        if not self._is_loop:  # the checkpoint of a loop's script may yet win
            self.resumption.confirm()
        chosen = self.resumption.chosen
        self.folder = self.resumption.folder
        self.is_shared = chosen.folder is not None and not chosen.is_local
        self.contents.is_apart = chosen.is_local
        self.contents.owner = chosen.owner
        if not self.is_shared:
            unshared.compare_checkpoints(asked, self._ranks)
        with self.restoring():
            self.contents.attachments = attachments.by_training[str(self.folder.stem)] = self.resumption.attachments()
            self._setup = Setup.of(self.resumed)
        self.record = Record(chosen.folder, chosen.record)
        if self.record.is_kept:
            self.data_lengths = fingerprints.lengths_of(description.data)
            self.resume_check.samples = fingerprints.of_samples(description.data)
        self.record.update()  # the mover repeats a write that has failed
        reporting.note_unsaved_steps(0 if self.resumed is None else self.resumed.unsaved_steps)
        has_its_size = self.resumption.has_same_size  # or the batches are others
        has_its_size &= all(change.name != ACCUMULATION for change in self.changes or ())
        self._processes.begin(self.resumed.row.drawn if self.resumed and has_its_size else None)
        if chosen.estimates and description.put_estimates is not None:
            description.put_estimates(chosen.estimates)
        if chosen.former_output and not self._is_loop:  # the folder of a loop is made up
            folder_change.name_folders(chosen.former_output, os.path.realpath(description.output))
        self._reductions.has_local_updates = self._setup.replication is Replication.LOCAL
        return chosen.checkpoint

    @property
    def is_branching(self) -> bool:
        """Whether `resumed` is the step of another training; see rdzv.rescue.worker.branching."""
        return self.resumption.source is not None

    @property
    def changes(self) -> list[Change] | None:
        return None if self.resumption.source is None else self.resumption.source.changes

    def follow_files(
        self, stack: ExitStack, hooks: type[TorchHooks], step: Callable[[], int], loop: Loop | None = None
    ) -> None:
        """Check the script's files, and follow them until `stack` closes. All ranks call this, which may step aside.

        `step` returns the number of the present step, or of the last one that has made its update.
        """
        files = self.script_files = ScriptFiles(self.folder, loop, step)
        check = self.file_check = file_check.FileCheck(self.resumption, files)
        if self.resumed is not None and not self._job.export:
            with self.restoring():
                check.check_set_up(self._setup)
        files.follow(hooks, stack)
        stack.callback(lambda: self.record.end_span())
        moment = step if loop is None else loop.moment
        RepeatedFiles(self.folder, moment, check.first_path, stack, resumes=self.resumed is not None)

    def begin(self) -> None:
        """Call this after all hooks for the beginning. Raises RuntimeError if a resumed training cannot be followed."""
        self.iterators, self._gpu = Iterators(self.folder, resumes=self.resumed is not None), Gpu()
        self.contents.size = exchange.size()
        data, self._data = self._data, None
        self.resumption.require_sound_checkpoint()
        with self.disabling_on_error():
            objects = self._adapter.objects()
            if self.resumption.chosen.folder is None:
                raise Refused(self.problem or NO_PLACE)
            mark = "" if objects.declared is None else object_names.mark_of(self.resumed)
            self.state = TrainingState(objects, self.iterators.follow, names_mark=mark)
            self._reductions.find(self.model)
            self._process = ProcessWatch(self.folder, is_loop=objects.declared is not None)
            self._stale_steps = PossiblyStaleSteps(self.folder, self.state.graph)
            self._copied.found = self.state.large.found()
            # Movers bring a shard from any replica, so none is sent. A bucket would get the records of only one.
            if self._job.has_partner and not self._job.bucket and sharing.has_replicated_shards(self._copied.found):
                self.contents.is_apart = False
            self._is_portable = objects.is_portable
            self._has_masters = objects.masters is not None
            self._copied.verify = lambda: self.state.large.check_masters()
        self.own_stop.find_flags()
        self._start = replace(self.resumption.chosen.start(resumes=self.resumed is not None), faults=self._setup.faults)
        try:
            if obstacle := self._ranks.first(self.problem):
                raise Refused(obstacle)  # noqa: TRY301
            self._arm()
        except Refused as why:
            if self.resumed is not None:
                with self.restoring():
                    raise
            launcher_link.name_obstacle(str(why))
            self._processes.close()
            self.is_off = True
            self.record.update(checkpoints=[])
            return
        continues_unasked = self._has_earlier_state() and not self.resumption.has_checkpoint
        with self.starting():
            self.resume_check.compare_splits(Exchange(), self.record, data, continues_unasked=continues_unasked)
            self._compare_with_last_round(objects)

    def starting(self) -> AbstractContextManager[None]:
        """Guard a part of the start, which makes collectives only for a saved step. `end_start` follows the last."""
        return self._bugs.guarded(is_restoring=self._has_earlier_state())

    def _has_earlier_state(self) -> bool:
        """Return whether it gets a saved step, or a checkpoint that only the rescue has chosen."""
        is_given = self.resumption.chosen.checkpoint is not None and not self.resumption.has_checkpoint
        return self.resumed is not None or is_given

    def end_start(self) -> bool:
        """Turn the rescue off if `starting` has caught an error on any rank. Return whether it is on. All ranks call
        this."""
        if self.resumed is None and self.is_armed and (problem := self._bugs.agree()):
            self._give_up(problem)
        return self.is_armed

    def _give_up(self, why: str) -> None:
        if self.store is not None and self.store.is_armed:
            self.store.give_up(why)

    def _switch_off(self) -> None:
        """Leave the next round nothing to resume from.

        Rule "Off is off": From the line that it cannot save a training on, `--rescue` gives that training no state.
        Why: Earlier steps would soon be older than the script's checkpoint, and the script may be unable to load that.
        Checked in tests/rescue/unit/worker/test_doubts.py.
        """
        self.is_off = True
        self.record.update(is_refused=True, checkpoints=[])
        with suppress(OSError):
            for slot in slots.of_this_worker():
                shard = slot.label()
                if shard is None or key_of(shard.training) not in self._start.later.keys:
                    slot.free()
        if self.record.is_kept:
            posting.post(GiveUp(os.fsencode(self.folder.stem), ".pt"))

    def _compare_with_last_round(self, objects: Objects) -> None:
        if self.resumed is None or self.is_branching:
            new_settings.record_given(self.record, objects.optimizers, self.length)
        self._new_settings.read(objects.optimizers, self.resumption.source, self.length)
        self.resume_check.compare_inputs(self._ranks, self.record, self.data_lengths, self.length)
        self.resume_check.begin(self._ranks)
        self.resume_check.name_unread_generators(self.model)
        if not self.is_shared and self.resumed is None:
            unshared.name_cost()
        if self.record.is_kept:
            self.resume_check.compare_beginnings(self.state, self.record, is_copied=self.is_copied)
            if self.resumed is None:
                self.make_room()

    def guard_updates(
        self, step: Callable[[], int | None], batch: Callable[[], str], finished: Callable[[], int]
    ) -> NonFiniteGuard:
        """Guard the updates after `begin`, until the result is closed. The arguments are fields of `Guarded`."""
        masters = self.state.objects.masters if self.is_armed else None
        guarded = Guarded(
            is_checked=masters is not None and masters.skips_bad_updates(),
            model=self.model,
            optimizers=self.state.objects.optimizers if self.is_armed else (),
            step=step,
            batch=batch,
            finished=finished,
            store=lambda: self.store,
            writes=self._vote.writes,
            on_gradients=self.check.note_gradients,
            weights=self.state.trained if self.is_armed else list,
            is_after_gap=self.resumed is not None and self.resumed.unsaved_steps > 0,
        )
        self._guard = NonFiniteGuard(guarded)
        return self._guard

    def check_weights(self) -> None:
        """Return only if the unsaved steps have left finite weights."""
        if self._guard is not None:
            self._guard.settle()

    def _allowed_interval_s(self) -> float | None:
        """Return this rank's vote on the interval; see `pace.Interval.given_s`."""
        if self._guard is not None and self._guard.needs_each_step:
            return 0.0
        return rehearsal.gaps.interval_s if self._is_rehearsal else self._job.interval_s

    def _must_read(self) -> bool:
        """Return whether the next step is read even in a gap, because all ranks are about to save it at once."""
        return self._has_put_off or rehearsal.gaps.must_end

    def _set_resting(self, is_resting: bool) -> None:
        """Begin or end the steps that are neither read nor recorded, and whose gradients are not checked."""
        if not is_resting:
            self.gap.close()
        meter.present.is_resting = is_resting
        if self._guard is not None:
            self._guard.set_resting(is_resting)
        if is_resting and self._is_rehearsal:
            rehearsal.note(rehearsal.GAP)

    def _open_gap(self) -> None:
        assert self._guard is not None
        self.gap.open(self.state.optimizers, self._reductions, self._guard)

    def _may_count(self) -> bool:
        """Return whether this rank may open its `gap` while it rests. A rehearsal looks at each step."""
        return self.is_armed and self.check.is_flushed and not (self._has_put_off or self._is_rehearsal)

    @contextmanager
    def disabling_on_error(self) -> Iterator[None]:
        """Turn an exception into a `problem`. A script may have any kind of object, and must train on."""
        try:
            yield
        except Exception as error:  # noqa: BLE001
            self.problem = str(error) if isinstance(error, Refused) else f"its state cannot be read ({reason(error)})"
            launcher_link.log.debug("rdzv: %s", self.problem, exc_info=True)

    def restoring(self) -> AbstractContextManager[None]:
        """Raise RuntimeError if the saved step does not fit. The training must not go on with a part of it."""
        return self.resumption.restoring(refuses=self.is_branching or self._new_settings.is_pending)

    def pause(self) -> None:
        """Stop here if the round has broken."""
        if self.store is not None:
            self.store.guard.pause()

    def save_now(self) -> bool:
        """Save the last step for an agreed stop. Return False if the framework must save a checkpoint instead."""
        self._has_saved_stop = True
        stopping.note_further_step(is_under_way=False)
        self.check.note_pause()
        with reporting.phase(RESCUE):
            self.compare_skipped()
            return self.store is not None and self._in_store(self.store.save_now) and self.is_shared

    def stop(self, *, must_save: bool) -> bool:
        """Save the last step for an agreed stop, and raise SystemExit. Return True if the script goes on for its own
        handler of SIGTERM, and False if the framework `must_save` what `save_now` cannot."""

        def has_handlers() -> bool:
            if not self._ranks.any(sigterm.has_handler()):
                return False
            if self.store is not None:
                if self.is_copied:  # a scheduler may kill the launcher before those handlers have ended
                    self.store.save_now(is_final=True)
                self.store.close_together()
            return True

        is_saved = self.save_now()
        if goes_on := self._in_store(has_handlers):
            self.record = Record(None)  # an end that the signal causes is not the end of the training
            stopping.hand_over()
        elif is_saved or not must_save:
            stopping.leave()
        return goes_on

    def after_step(self, step: int, *, asks_to_stop: bool = True) -> None:
        """Call this when a step can be saved. In a drain it saves the step and raises SystemExit, unless the script or
        a callback asks `should_stop()` by itself."""
        if asks_to_stop and not self.is_armed:
            self.stops.withdraw()
        elif asks_to_stop and self.stops.should_stop() and not self.puts_off_stop():
            self.stop(must_save=False)
        rehearsal.gaps.is_unread = self._has_skipped
        rehearsal.after_step(step, self._keep)

    def puts_off_stop(self) -> bool:
        """Return whether the ranks make one more step, because this one may lack a change. All ranks call this."""
        if self._has_put_off or not self.is_armed:
            return False
        may_be_stale = self._has_skipped or self._stale_steps.compare_skipped()

        def agree() -> bool:
            is_needed, is_too_late = self._ranks.greatest([may_be_stale, not stopping.allows_further_step()])
            return bool(is_needed and not is_too_late)

        self.must_compare_all = self._has_put_off = self._in_store(agree)
        stopping.note_further_step(is_under_way=self._has_put_off)
        return self._has_put_off

    def compare_skipped(self, seconds: float = LAST_LOOK_S) -> None:
        """Call this when no further step may follow; see rdzv.rescue.worker.check.stale_steps."""
        if self.is_armed:
            self._stale_steps.compare_skipped(seconds)

    def make_room(self) -> None:
        if self.record.is_kept:
            room.keep_free(self.folder, self._checkpoint_bytes())

    def record_end(self, weights: Iterable[Tensor] | None = None) -> None:
        if self.record.is_kept:
            found = dict(enumerate(self.model.parameters() if weights is None else weights))
            self.record.end(SHARDED if shards.is_sharded(found) else fingerprints.of_weights(found.values()))

    def close(self) -> None:
        self._set_resting(False)
        self.compare_skipped()
        self.check.close()
        self._processes.close()
        if self.store is not None:
            self.store.close()
        self.store = None
        self.resumption.end()
        self._new_settings.close()
        attachments.by_training.pop(str(self.folder.stem), None)
        self.own_stop.close()
        self._copied.found, self._copied.verify = {}, bool

    def _check_restored(self, step: int) -> None:
        """All ranks call this after a restore, in the training thread."""
        if self.contents.size > 1:
            reduced = self._reductions.reduced(self.state.large.found())
            self._vote.compare_restored(reduced, self._setup.replication, step, Exchange())
        self.resume_check.note_losses(self.state)

    def _replication(self) -> Replication:
        if self._reductions.has_local_updates:
            return Replication.LOCAL
        return Replication.STRICT if self._vote.is_strict else Replication.UNKNOWN

    def _at_break(self) -> None:
        with suppress(Exception):  # such as a sticky error of CUDA
            self.check.flush()
        self._stale_steps.compare_skipped()

    def _read_step(
        self,
        step: int,
        parts: Collection[GraphPart],
        *,
        is_audit: bool,
        fetch: Callable[[object], object] = id,
        remade: Container[str] = (),
        gap: int = 0,
        batch: str = "",
    ) -> dict[str, Any]:
        """See `TrainingState.of_step`. `remade`: the names of members that the next round gets by skipping to it.

        `gap`: the unsaved steps before this one. It makes up for their comparisons, and has their budget. `batch`: see
        `Setup`.
        """
        is_audit, self.must_compare_all = is_audit or self.must_compare_all, False
        compares_all = is_audit or gap > 0
        with meter.present.audit() if compares_all else nullcontext():
            small = self.state.of_step(parts, is_audit=compares_all, fetch=fetch)
        self._stale_steps.after_read(step, is_whole=compares_all and self.state.graph.has_compared_all())
        self._process.before_saving(self.state.graph, is_audit=is_audit)
        if self.script_files is not None:
            self.script_files.before_saving()
        self._budget.note(self.state.graph, self.state.is_declared, steps=gap + 1, may_pace=self._may_skip_steps())
        if is_audit and not self._budget.has_named_unread:
            self._budget.name_unread(self._unread())
        found = self.state.left_out(parts) | self._processes.left_out() | parameters.replaced(self.state.graph)
        self.left_out.note({name: it for name, it in found.items() if name not in remade})
        self._first_read_at = self._first_read_at or time.monotonic()
        trained_s = time.monotonic() - self._first_read_at
        setup = self._setup.stored(self._replication(), trained_s, self.own_stop, batch, is_stop=stopping.is_prepared())
        return small | {"setup": setup}

    def _unread(self) -> dict[str, float]:
        return self.state.graph.unread()

    def _may_skip_steps(self) -> bool:
        return False

    def _keep(self) -> bool:
        """Later checkpoints are not recorded, so the next round takes this step."""
        if self.is_armed:
            rehearsal.handles[:] = self.state.graph.handles()
        is_kept = self.store is not None and self.store.is_armed and self._in_store(self.store.keep)
        self.record = Record(None)
        self.check.close()
        return is_kept

    def _in_store(self, call: Callable[[], bool]) -> bool:
        return call()

    def _arm(self) -> None:
        """Choose the first store. Raises Refused on all ranks."""
        raise NotImplementedError

    def _write_at_failure(self, state_bytes: int) -> None:
        self._replace_store(lambda: SurvivorStore(self.folder, self._ranks, state_bytes, self._gpu))

    def _new_filler(self, tickets: int = 1) -> SlotFiller:
        files = Files(str(self.folder.stem), is_local=not self.is_shared)
        return SlotFiller(files, slots.of_this_worker(), self._copied, self._ranks, self._start, tickets)

    def _copy_each_step(self) -> None:
        """Raises NoRoom on all ranks."""
        raise NotImplementedError

    def _copy_with(self, filler: SlotFiller, **options: Any) -> None:
        """`options`: those of `SlotStore`."""
        filler.require_slots()
        self.record.update(has_shards=True)
        self._replace_store(lambda: SlotStore(self.folder, self._ranks, filler, **options))

    def _replace_store(self, make: Callable[[], Store]) -> None:
        old, self.store = self.store, make()
        self.store.compare_skipped = self._at_break
        self.store.at_give_up = self._switch_off
        if old is not None:
            old.close()

    def _row(self, row: RankRow, with_buffers: bool, *, position_bytes: int = 0) -> Stored:
        """Return what the other ranks get of this rank's row. `position_bytes`: if the position is not packed."""
        row = replace(row, left_out=self.left_out.stored())
        sent_row = self.contents.sent_row
        return sent_row(row, is_copied=self.is_copied, with_buffers=with_buffers, position_bytes=position_bytes)

    def _needs_comparison(self, large: Mapping[Key, Tensor]) -> bool:
        keys, was_apart = self._compared
        return (
            self.sharing is None
            or self.contents.is_apart != was_apart
            or (list(large) != keys and large.keys() != {*keys})
        )

    def _survey(self, large: Mapping[Key, Tensor]) -> sharing.Survey:
        """Take the checksums for a comparison. It needs no other rank, and waits for the GPU."""
        self._name_tensors(large)
        per_rank = self.state.per_rank_names()
        survey = sharing.survey(large, per_rank=per_rank, is_apart=self.contents.is_apart, writes=self._vote.writes)
        self.contents.is_apart = survey.ballot.is_apart
        self.contents.placing = sharing.placing_of(large)
        self._copied.may_grow = all(kind != MOMENT for _, kind in large)
        return survey

    def _name_tensors(self, large: Mapping[Key, Tensor]) -> None:
        if self._needs_comparison(large):
            with suppress(Exception):  # an optimizer may have any kind of state, and no resume needs the names
                self.contents.attachments.descriptions[NAMES] = Content.of(msgspec.json.encode(self.state.names(large)))

    def _adopt(
        self, survey: sharing.Survey, step: int, ballots: Sequence[Ballot] | None = None, undivided_bytes: int = 0
    ) -> sharing.Sharing:
        """Compare the surveys of all ranks after this step, and copy accordingly from now on.

        The last arguments are those of `sharing.conclude`. Raises Refused on all ranks.
        """
        before = self.sharing
        found = sharing.conclude(survey, self._ranks, self._vote, ballots=ballots, undivided_bytes=undivided_bytes)
        found = self.sharing = before if before is not None and before == found else found
        self._ranks.meet(found.replicas)
        if self.store is not None:
            self.store.is_odd = self._ranks.rank() in self._vote.odd
        self._vote.report(step)
        self._compared = survey.keys, survey.ballot.is_apart
        self.contents.copiers = values.encode({key: (rank, survey.sizes[key]) for key, rank in found.copiers.items()})
        self._copied.replicas = found.replicas
        self._copied.is_portable = found.is_portable and self._is_portable
        self._copied.is_odd = self._ranks.rank() in self._vote.odd_shards
        self._copied.is_on_each_node = found.is_uniform
        self._copied.is_on_two_hosts = found.is_on_two_hosts and self.is_shared
        self._follow_difference(before, found)
        if before is None and not self.is_copied:
            state_bytes = sum(survey.sizes.values())
            reporter.state_cover(reporter.setup_of(state_bytes, state_bytes, Target()))
        return found

    def _follow_difference(self, before: sharing.Sharing | None, found: sharing.Sharing) -> None:
        """Begin to copy if no survivor could write the state of all. Raises Refused on all ranks."""
        if found.is_uniform or not self.is_shared or (self.is_copied and before is not None and not before.is_uniform):
            return

        def names() -> str:
            return listed([spelled(name) for name, _ in found.own] or ["their small state"], 2)

        if not self.is_copied:
            try:
                self._copy_each_step()
            except NoRoom as why:
                raise Refused(f"its ranks differ in {names()}, and {why}") from None
        is_sharded = self._has_masters or any(kind == WEIGHT for _, kind in found.own)
        if (before is None or before.is_uniform) and not is_sharded and os.environ.get("GROUP_WORLD_SIZE", "1") != "1":
            line = f"the ranks differ in {names()}, so each one copies its own"
            if not self._job.has_partner:
                line += ". A host that dies costs the steps since the last write to the folder"
            launcher_link.log_on_rank_0(line)

    def _contents(self, step: SavedStep, row_of: Callable[[int], Stored], large: dict[Key, Tensor]) -> Contents:
        """Return a step with all that this run knows of it."""
        if self.is_copied:
            return Contents({"": self.contents.of_shard(step, {at: row_of(at) for at in self._copied.replicas})}, ())
        # No failure has asked for the last rescue, so it must leave room for the script's results.
        spare_bytes = self._checkpoint_bytes() + SPARE_BYTES if step.is_final else 0
        return self.contents.of_file(step, row_of, large, spare_bytes)

    def _checkpoint_bytes(self) -> int:
        """Return the size of a checkpoint and of the whole model, which a script may save after it."""
        own = self.state.state_bytes() + sum(int(shards.local_of(it).nbytes) for it in self.model.parameters())
        return own * (1 if self.sharing is None or self.sharing.is_uniform else self.sharing.shard_count)
