"""The course of a hand-written loop: which epoch, pass and boundary the script is in.

The next round runs the beginning of the boundary's epoch again, with the small state that it had then. So the script
makes the same samplers and meters. The loop skips to its batch, and then gets all that had changed up to the boundary.

A pass without an update is an evaluation, and the next round repeats it as it is.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext
from dataclasses import replace
from types import FrameType
from typing import Any

import torch

from rdzv.api import reporting, stopping
from rdzv.compat import bytecode, frames
from rdzv.rescue.observer import Variables, detached
from rdzv.rescue.worker import job, launcher_link, messages, rehearsal
from rdzv.rescue.worker.adapter import Description, Objects
from rdzv.rescue.worker.budget import meter
from rdzv.rescue.worker.check.steps import INPUT
from rdzv.rescue.worker.contract import Compared, Facts
from rdzv.rescue.worker.data import batch_marks, reading_time, samplers, script_iterators
from rdzv.rescue.worker.data.draws import Draws
from rdzv.rescue.worker.data.resumable_iterable import END, Pass
from rdzv.rescue.worker.data.way_back import WayBack
from rdzv.rescue.worker.drivers.loop import epoch_items
from rdzv.rescue.worker.drivers.loop.declared import DeclaredTraining
from rdzv.rescue.worker.drivers.loop.iterations import Iterations
from rdzv.rescue.worker.drivers.loop.own_checkpoint import OTHER_DATA, OwnCheckpoint, shifted_by
from rdzv.rescue.worker.drivers.loop.own_stop import LoopStop
from rdzv.rescue.worker.drivers.loop.place import LoopPlace, range_in
from rdzv.rescue.worker.drivers.loop.position import LoopPosition
from rdzv.rescue.worker.drivers.loop.replaying_resumer import ReplayingResumer
from rdzv.rescue.worker.drivers.loop.resumer import LoopResumer, keep_beginning
from rdzv.rescue.worker.drivers.loop.run import LoopRun
from rdzv.rescue.worker.drivers.loop.scopes import Scopes
from rdzv.rescue.worker.drivers.loop.script_saves import ScriptSaves, save_in_probe
from rdzv.rescue.worker.drivers.loop.steps import StepWatch
from rdzv.rescue.worker.files import torn_saves
from rdzv.rescue.worker.guards import unseen_updates
from rdzv.rescue.worker.process import file_events
from rdzv.rescue.worker.run import outermost
from rdzv.rescue.worker.torch_hooks import AllThreadHooks, TorchHooks
from rdzv.state import exchange
from rdzv.state.changes import is_audit
from rdzv.state.errors import Refused
from rdzv.state.exchange import Exchange
from rendezvousd.common.manual import page_path

NO_EXPORT = "a loop has no checkpoint of its own. Use `rdzvctl rescues export`, or the recipe in {}"


class ResumableLoop:
    """Tracks the epoch and the batch of a loop, and skips to them after a restart. The `Adapter` of its run."""

    def __init__(self, declared: DeclaredTraining, description: Description, caller: FrameType) -> None:
        self.declared = declared
        self.caller = caller
        self._description = description
        self.run = LoopRun(self)
        self.place = LoopPlace()
        self._stack = ExitStack()
        self.steps = StepWatch(declared, self.run)
        self.resumer: LoopResumer | None = None  # until the loop is at its boundary again
        self.present: Pass | None = None
        self.boundaries = 0  # that this round has taken
        self.shift = 0  # see `LoopResumer`. The indexes of the present pass count from there
        self._scopes = Scopes(self.run, declared, self.steps, caller)
        self._began: dict[str, Any] = {}  # `Scopes.began` with the present pass, as it is stored
        self._items: list[str] | None = None  # see `LoopPosition`
        self._in_pass: Any = None  # see `LoopPosition`
        self._batch_sample: list[Any] | None = None
        self._fetched: set[tuple[str, str]] = set()  # the members that fetches change
        self._expected: list[Any] | None = None  # a sample of the batch that this round begins with
        self._way_back: WayBack | None = None  # until that batch
        self._reading_s = 0.0  # see `LoopPosition`
        self._stop = LoopStop(self.run, self.steps)
        self._pass_caller: FrameType | None = None
        self._on_device: AbstractContextManager[object] = nullcontext()  # for the fetches of an open gap
        self._length = 0  # of the present pass; 0: unknown
        self._steps_before = 0  # the present pass

    def identity(self) -> Description:
        return self._description

    def objects(self) -> Objects:
        return self.declared.objects()

    def position(self) -> dict[str, Any]:
        """Return the stored `LoopPosition` of the last boundary, with the stored `Began` under "began".

        The latter is the same object throughout a pass, so the run encodes and sends it only once.
        """
        assert self.present is not None
        if not self._began:
            of_pass = self.present.began | {"orders": self._iterations.orders.found}
            self._began = replace(self._scopes.began, of_pass=of_pass).stored()
        processes = self._iterations.processes
        position = LoopPosition(
            in_pass=self._in_pass,
            batch=self._batch_sample,
            next_marks=dict(self.run.iterators.next_marks),
            reading_s=self._reading_s,
            loaders=self._checkpoint.loaders,
            is_own_stop=self._stop.step == self.steps.count or None,
            loaded=self._checkpoint.loaded.marks(),
            items=self._items,
            offsets=self._checkpoint.offsets or None,
            place=replace(self.place, length=self.present.length),
            can_skip=self.present.can_skip,
            fetched=sorted(self._fetched),
            processes=[*processes.started, *processes.earlier],
            buckets=self.steps.read_buckets(),
        )
        return position.stored() | {"began": self._began}

    def seek(self, position: dict[str, Any]) -> None:
        """Put back the rest of a position, after the pass has skipped to its batch."""
        saved = LoopPosition.of(position)
        self._expected = saved.batch
        self._fetched = set(saved.fetched)
        self.steps.put_back(saved.buckets)

    # ------------------------------------------------------------------------------------------------ the training

    @meter.metered
    def begin(self, iterable: object, *, has_epochs: bool) -> None:
        """Choose the state to resume from, and begin to follow the training.

        All ranks call this before the first item of their outermost `iterable`, and `leave` at the end. It makes
        collectives. Raises RuntimeError if a resumed training cannot be followed.
        """
        run = self.run
        reading_time.restart_s()
        run.resume(None, asks_newest=False, advice="")
        if run.is_branching and job.present().export:
            Exchange().barrier()  # a node whose worker is stopped before it refuses would wait for the others
            launcher_link.refuse(NO_EXPORT.format(page_path("rescue/continue-or-export.md")))
        self.numbers = range_in(iterable)
        run.length = None if self.numbers is None else self.numbers.stop
        self._first = Variables([self.caller]).frames[-1]
        self._choose(iterable, has_epochs=has_epochs)
        run.begin()
        if run.resumed is not None and run.resumed.size == exchange.size():
            run.iterators.resume.has_checkpoint = self._checkpoint.loaded.is_checkpoint
            run.iterators.at_checkpoint = self._checkpoint.loaded.taken
        if launcher_link.is_probe():
            TorchHooks(self._stack).replace(torch, "save", save_in_probe)
        if run.is_armed:
            with run.starting():
                self._follow(has_epochs=has_epochs)
            if not run.end_start():
                self.unfollow()

    def _follow(self, *, has_epochs: bool) -> None:
        run = self.run
        steps = self.steps
        self._stack.enter_context(outermost())
        self._scopes.begin(has_epochs=has_epochs)
        self._saves = ScriptSaves(run, self.declared, steps, self)
        self._stack.callback(delattr, self, "_saves")  # a cycle would keep the model until a collection
        run.follow_files(self._stack, AllThreadHooks, lambda: steps.count, self._saves)
        self._stack.callback(file_events.stop)
        self._iterations = Iterations(self, self._stack)
        self._saves.follow(TorchHooks(self._stack))
        run.gap.reserve_hook(self._stack)
        steps.on_forward = self._before_forward
        steps.on_update = self._at_update
        steps.begin()
        stopping.before_stop(self._before_stop)
        self._stack.callback(stopping.before_stop, None)
        guard = run.guard_updates(lambda: None if self.resumer else steps.present(), self._batch, lambda: steps.count)
        self._stack.callback(guard.close)
        if (resumer := self.resumer) is not None:
            run.expect(resumer.position.next_marks or {})
            reading_time.announce(resumer.position.reading_s or 0.0, run.record)
            self.place = replace(resumer.place, earlier=[])
            self._iterations.processes.earlier = list(resumer.position.processes)
            self._iterations.orders = samplers.Orders(resumer.began.orders)

    def _choose(self, iterable: object, *, has_epochs: bool) -> None:
        """Choose between the rescue and the state that the script has loaded."""
        run = self.run
        checkpoint = self._checkpoint = OwnCheckpoint(run, self.declared, self.caller, iterable, has_epochs=has_epochs)
        run.data_lengths = {name: samples for name, (samples, _) in checkpoint.loaders.items() if samples is not None}
        run.resumption.has_checkpoint = checkpoint.loaded.is_checkpoint
        resumer = None
        if (saved := run.resumed) is not None:
            resumer = (ReplayingResumer if saved.has_old_format else LoopResumer)(run, saved, self.declared)
        self.steps.count = checkpoint.step
        self.steps.earlier_updates = checkpoint.loaded.updates
        if not checkpoint.wins_at_begin(resumer) and resumer is not None:
            ranks = Exchange()
            self.resumer = resumer
            resumer.place.reads_model = ranks.any(resumer.place.reads_model)
            self.steps.numbers_steps = not ranks.any(run.record.fields.get("has_ended"))

    def moment(self) -> int:
        return -1 - self.place.epoch if self.present is None else self.steps.count

    def epoch_outside_pass(self) -> int | None:
        return self.place.epoch if self.present is None and self._scopes.outer is not None else None

    def is_at_top(self) -> bool:
        return self.epoch_outside_pass() is not None and not self.place.earlier

    def is_before_resumed_pass(self) -> bool:
        return self.resumer is not None and self.present is None

    def _batch(self) -> str:
        index = self.place.index if self.present is None else self.present.index - 1
        return f"batch {index}" if self._scopes.outer is None else f"batch {index} of epoch {self.place.epoch}"

    def is_abandoned(self, stack: Sequence[FrameType]) -> bool:
        """Return whether the loop's function has returned, while one of its variables still has the iterator."""
        return self._first not in stack and not frames.is_generator(self._first)

    def leave(self, *, has_run_out: bool = False) -> None:
        """The script has left the loop, maybe with an exception."""
        self.end_pass(self.present)
        if has_run_out or bytecode.breaks(self.caller):
            rehearsal.note(rehearsal.END)
            self.run.check.note_pause()
        else:
            launcher_link.send(messages.Interrupted())
        if has_run_out:
            if self.numbers is None:
                self.require_epoch("missing")
            self.pass_over()
        elif self.steps.has_updated and self.run.store is not None and bytecode.breaks(self.caller):
            self.run.store.note_advance()
        self._stack.close()
        self.steps.close()
        self.run.leave(has_run_out=has_run_out)
        del self.steps.on_forward, self.steps.on_update  # a cycle would keep the model until a collection
        reporting.report_step(None, done=True)

    def unfollow(self) -> None:
        """The run has given up. Steps and evaluations are still reported, or the launcher would see a hang."""
        self._stack.close()
        self.steps.is_followed = False
        self.run.stops.withdraw()

    def _drop_resumer(self) -> None:
        """The loop begins as the script has set it up."""
        self.resumer = None
        self.place = LoopPlace()
        self._iterations.orders = samplers.Orders()
        self._iterations.processes.earlier = []
        self.steps.numbers_steps = True
        self.run.iterators.forget_resume()

    def pass_over(self) -> None:
        """The script has passed over the epoch of the boundary."""
        if (resumer := self.resumer) is not None:
            torn_saves.require_whole(self.run.folder)
            self.resumer = None
            file_events.stop()
            resumer.undo(self._scopes.outer)
            self.run.forget_rescue("the script has passed over its epoch")

    # ------------------------------------------------------------------------------------------ epochs and passes

    def resumes_after(self, first: Sequence[object]) -> bool:
        """Return False if the script has left out the epochs before its checkpoint. `first` has its first item."""
        resumer = self.resumer
        assert resumer is not None
        saved = (resumer.position.items or [""])[0]
        is_cut = Compared(saved, "".join(map(epoch_items.describe, first))).differs
        if self._checkpoint.wins(resumer, OTHER_DATA if is_cut else ""):
            self._drop_resumer()
        return self.resumer is not None

    def require_epoch(self, item: str) -> None:
        """Return only if this is the item of the saved epoch, or no epoch is left to resume."""
        if self.resumer is not None and not self._scopes.began.epoch:
            place = self.resumer.place
            saved = self.resumer.position.items or ["" if place.epoch_item is None else str(place.epoch_item)]
            self.run.resumption.require(Facts(epoch_item=Compared(saved[-1], item)))

    @meter.metered
    def begin_epoch(self, number: int, item: object) -> None:
        """Record the small state before an epoch's body, or restore it if the saved boundary is in this epoch.

        `number` counts the earlier epochs, and `item` is the script's own value for this one.
        """
        self.end_pass(self.present)  # after a `break`, the script may still have its iterator
        if self.resumer is not None and number != self.resumer.place.epoch:
            self.pass_over()
        text = epoch_items.describe(item)
        self.require_epoch(text)
        earlier = self._items if self.resumer is None else self.resumer.position.items or [""]
        self._items = [earlier[0] if earlier else text, text]
        integer = item if type(item) is int else None
        self.place = replace(self.place, epoch=number, epoch_item=integer, earlier=[], reads_model=False)
        self.steps.has_used_model = False
        rehearsal.note(rehearsal.EPOCH)
        if self.resumer is None:
            self._iterations.orders = samplers.Orders()
            self._saves.counts.at_boundary(self.steps.count, is_epoch=True)
        self._scopes.begin_epoch(self.resumer)
        if self.resumer is not None and self.run.file_check is not None:
            self.run.file_check.guard_top()

    @meter.metered
    def begin_pass(self, iterable: Any, caller: FrameType) -> Pass:
        """Return a pass that is at its next batch. One that had ended before the rescue has none, if it trains."""
        self.steps.evaluations.end()
        self._pass_caller = caller
        meter.present.note_epoch()
        self.place.reads_model |= self.steps.has_used_model
        scopes = self._scopes
        self.run.iterators.epoch = self.place.passes
        with meter.present.new_data():
            scopes.follow_pass(caller, iterable, self._iterations.follow_classes, resumes=self.resumer is not None)
            if scopes.outer is None:
                self._begin_only_pass(iterable)
            scopes.keep_top(self.place, self.resumer)
        resumer = self.resumer
        at = len(self.place.earlier)
        is_earlier = resumer is not None and at < len(resumer.place.earlier)
        self._began = {}
        self._steps_before = self.steps.count
        self.shift = 0
        if resumer is not None and is_earlier and resumer.place.earlier[at]:
            self.present = Pass((), None)
            self._steps_before = -1
            resumer.restore_end(sum(self.place.earlier), self._scopes.inner)
            return self.present
        if not is_earlier and scopes.outer is not None:
            scopes.keep_start(resumer)
        if resumer is not None and not is_earlier:
            assert self.run.file_check is not None
            self.run.file_check.end_top()
            iterable = resumer.begin_pass(iterable)
            self.shift = resumer.shift
        self.run.at_top()
        self.run.check.note_pause()
        draws = Draws(self.run.folder)
        numbers = range_in(iterable)
        draws.begin_epoch(self.place.passes, is_replayed=resumer is not None)
        self.place.index = 0
        self.place.start = None if numbers is None else numbers.start
        self.present = Pass(iterable, draws)
        if self._scopes.outer is None:
            self.run.iterators.passes.add(self.present)
        if resumer is not None and not is_earlier:
            self._skip_to_boundary(resumer, self.present)
        if not self.boundaries:
            with self.run.disabling_on_error():
                self.run.state.large.watch_until_update()
        return self.present

    def _skip_to_boundary(self, resumer: LoopResumer, present: Pass) -> None:
        self.steps.count = resumer.step
        self.steps.earlier_updates = resumer.place.updates
        self._steps_before = -1
        resumer.skip(present, self._scopes.inner)
        self.place.index = present.index
        if not isinstance(resumer, ReplayingResumer):
            self._way_back = resumer.way_back
            self.seek(resumer.position.stored())
            self._arrive()

    def _begin_only_pass(self, iterable: object) -> None:
        """Let the checkpoint win if the script adds its step to the index."""
        resumer = self.resumer
        if resumer is not None and Exchange().any(self._checkpoint.is_new(resumer)):
            names = []
            with self.run.disabling_on_error():
                names = resumer.shifting(self._scopes.inner, iterable, self._checkpoint.step)
            if self._checkpoint.wins(resumer, shifted_by(names)):
                self._drop_resumer()
        keep_beginning(self.run)

    def fetch(self, present: Pass) -> tuple[int, Any] | None:
        """Return the next batch with its index. None: the pass has ended. Raises SystemExit in a drain."""
        run = self.run
        steps = self.steps
        place = self.place
        is_boundary = steps.has_updated
        is_near_end = is_boundary and 0 < self._length - present.index <= place.span
        may_count = meter.present.is_resting and present is self.present and not is_near_end
        if may_count and is_boundary and not run.gap.is_open and run.open_gap():
            self._on_device = self.declared.on_device()
        if not (may_count and run.count_batch(is_boundary=is_boundary)):
            with self.declared.on_device():
                return self._fetch_followed(present, is_near_end=is_near_end)

        # This is `_fetch_in_gap` without the calls that would do nothing.
        steps.is_in_body = False
        if is_boundary and (run.iterators.has_any or not present.is_plain):
            self._note_place(present)
            run.iterators.at_boundary()
        elif is_boundary:
            place.span = max(place.span, present.index - place.index)
            place.index = present.index
        with self._on_device:
            if (batch := present.fetch()) is END:
                return None
            steps.begin_body()
            if is_boundary:
                waits = steps.has_seen_forward
                steps.has_updated = steps.has_seen_forward = False
                run.skipped_step = steps.count
                if run.stops.should_stop() and not run.puts_off_stop():
                    run.stop(must_save=False)
                if not waits:
                    run.submit()
        return present.index - 1, batch

    def _fetch_followed(self, present: Pass, *, is_near_end: bool) -> tuple[int, Any] | None:
        run = self.run
        steps = self.steps
        has_trained = present is self.present and self._steps_before != steps.count
        if has_trained and run.is_armed and run.taken is None and self.resumer is None:
            if is_near_end:
                run.save_soon(is_on_all_ranks=True)  # an evaluation, a checkpoint or the end usually follows a pass
            if run.skips_boundary() if steps.has_updated else meter.present.is_resting:
                return self._fetch_in_gap(present)
        return self._fetch_and_read(present)

    def _fetch_in_gap(self, present: Pass) -> tuple[int, Any] | None:
        """Only count the step, and note the position of the data."""
        run = self.run
        steps = self.steps
        steps.is_in_body = False
        is_boundary = steps.has_updated
        if is_boundary:
            self._note_place(present)
            run.iterators.at_boundary()
            run.skip(steps.count)
        else:
            run.pause()
        batch = present.fetch()
        if batch is END:
            run.check.note_pause(ends_step=True)
            return None
        steps.begin_body()
        if not meter.present.is_resting:
            run.check.note_batch(batch)
        if is_boundary:
            waits = steps.has_seen_forward and run.is_copied
            steps.has_updated = steps.has_seen_forward = False
            run.confirm_skipped(steps.count)
            if not waits:
                run.submit()
        return present.index - 1, batch

    @meter.metered
    def _fetch_and_read(self, present: Pass) -> tuple[int, Any] | None:
        run = self.run
        steps = self.steps
        if run.is_armed and (why := self._obstacle(present)):
            run.give_up(why)
        if not run.is_armed or present is not self.present:
            self.unfollow()
            steps.begin_body()
            return None if (batch := present.fetch()) is END else (present.index - 1, batch)
        self._end_body(present)
        is_boundary = steps.has_updated and run.taken is None
        if is_boundary:
            self._take(present)
        run.pause()
        before = run.state.graph.changes() if present.index < 3 or (is_boundary and is_audit(self.boundaries)) else None
        with meter.present.of_script():
            batch = present.fetch() if self._way_back is None else self._fetch_resumed(self._way_back)
        if batch is END:
            run.check.note_pause(ends_step=True)
            return None
        self._length = present.length or 0
        if before is not None:
            after = run.state.graph.changes()
            self._fetched |= {(key[0], str(key[1])) for key, it in after.items() if before.get(key, END) is not it}
        if self.resumer is None:
            run.after_fetch(is_boundary=is_boundary)
        steps.begin_body()
        if is_boundary:
            self._batch_sample = present.last[-1].sample
            run.iterators.note_next(script_iterators.ITERABLE, present)
        if self._steps_before != steps.count:  # otherwise this pass may be an evaluation of one rank
            run.check.note_batch(batch)
            if is_boundary:
                self._confirm_boundary(waits=steps.has_seen_forward and run.is_copied)
        return present.index - 1, batch

    @meter.metered
    def end_pass(self, present: Pass | None) -> None:
        """The pass has ended, or the script has left it."""
        if present is None or present is not self.present:
            return
        self._stop.at_exit(self._caller_in_step(), self._take_present)
        self._pass_caller = None
        self._end_body(present)
        if self.run.taken is not None or self.run.skipped_step is not None:  # the next pass takes it again
            self.run.taken = self.run.skipped_step = None
            self.steps.has_updated = True
        self.present = None
        has_trained = self._steps_before != self.steps.count
        self.run.release_weights()
        if has_trained:  # no resume should repeat what the script does between two passes
            self.run.save_soon(is_on_all_ranks=True)
        meter.present.note_epoch()
        self.run.compare_skipped(meter.present.pause_s / 2)
        self.place.earlier = [*self.place.earlier, has_trained]
        self._scopes.end_pass(has_trained=has_trained)
        if has_trained and self._scopes.outer is not None:
            self.place.passes += self.resumer is None
            self._iterations.orders = samplers.Orders(() if self.resumer is None else self.resumer.began.orders)
        self.steps.end_pass()

    def _obstacle(self, present: Pass) -> str:
        """Return why the next batch of a pass cannot be followed, or an empty text."""
        if present is not self.present:
            return "one rdzv.batches() is used in several epochs. Call it in each one, or leave out rdzv.epochs()"
        return unseen_updates.CAPTURED if unseen_updates.is_captured(self.declared.model) else ""

    # ------------------------------------------------------------------------------------------------------ boundaries

    def _note_place(self, present: Pass) -> None:
        place = self.place
        self._saves.counts.at_boundary(self.steps.count)
        place.span = max(place.span, present.index - place.index)
        place.index = present.index
        place.updates = self.steps.updates

    def _take(self, present: Pass) -> None:
        """Read the state at a boundary, before its batch is fetched."""
        run = self.run
        steps = self.steps
        place = self.place
        self.boundaries += 1
        self._note_place(present)
        with run.disabling_on_error():
            self._scopes.inner.read()
            if self.boundaries == 1:
                self._scopes.adopt_generators()
            steps.read_gradients()
            self._in_pass = detached(present.position())
            self._batch_sample = None
        run.iterators.at_boundary()
        times = run.iterators.reading_times() | {script_iterators.OF_LOOP: present.reading_s}
        self._reading_s = sum(times.values())
        run.note_reading(self._reading_s)
        reading_time.name_if_long(times, run.record)
        run.must_compare_all |= steps.count == self._steps_before + 1  # the top of the epoch has made new objects
        remade = {f"{name}.{key}" for name, key in self._fetched}
        run.take(steps.count, (place.epoch, place.passes, place.index), remade, is_audit=is_audit(self.boundaries))

    def _before_stop(self) -> bool:
        with self.declared.on_device():
            return self._stop.when_due(self._caller_in_step(), self._take_present)

    def _caller_in_step(self) -> FrameType | None:
        has_trained = self.resumer is None and self._steps_before != self.steps.count
        can_save = self.run.is_armed and self.run.is_copied and self.steps.is_in_body and has_trained
        return self._pass_caller if can_save else None

    def _take_present(self) -> None:
        assert self.present is not None
        self._take(self.present)

    def _confirm_boundary(self, *, waits: bool = False) -> None:
        """The iteration of the boundary that was taken trains. `waits`: its copy begins with the forward pass."""
        if self.run.taken is not None and self.steps.has_updated:
            self.steps.has_updated = self.steps.has_seen_forward = False
            self.run.after_step(self.steps.count)
        if not waits:
            self.run.submit()

    def _end_body(self, present: Pass) -> None:
        self.run.stops.note_step(self.steps.count)
        self.steps.is_in_body = False
        if isinstance(resumer := self.resumer, ReplayingResumer) and resumer.end_body(present.index - 1):
            self._arrive()

    def _arrive(self) -> None:
        if self.resumer is not None and self.resumer.position.is_own_stop:
            self.run.allow_end()
        self.resumer = None
        self.run.end_restore()
        rehearsal.after_step(self.steps.count, _keep_nothing)

    @meter.metered
    def _before_forward(self, inputs: Any) -> None:
        self._confirm_boundary()
        self.run.check.note_batch(inputs, INPUT)

    @meter.metered
    def _at_update(self, has_ended: bool) -> None:
        self._confirm_boundary()
        self.run.check.note_update(self.run.state.optimizers)
        if isinstance(resumer := self.resumer, ReplayingResumer) and self.present is not None:
            resumer.at_update(self.present.index - 1, has_ended=has_ended)

    def _fetch_resumed(self, way_back: WayBack) -> Any:
        """Return the first batch after a restore, or END. Raises RuntimeError if the saved step does not fit."""
        self._way_back = None
        try:
            batch = way_back.fetch()
        except Refused as why:
            self.run.reject(str(why))
            raise
        if batch is END:  # a script may have stopped by itself after the last batch of a pass
            self.run.after_fetch(is_boundary=False)
            if self._expected is not None:
                self.run.check.note_early_end()
        if self._expected is not None and (batch is END or batch_marks.has_other_tensors(self._expected, batch)):
            self.run.resume_check.note_other_batch(self.steps.count + 1)
        return batch


def _keep_nothing() -> bool:
    """Refuse to save a step for a rehearsal. A restored boundary is saved already."""
    return False
