"""Bring a loop back to the boundary of an earlier round."""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial
from itertools import count
from typing import Any

from rdzv.compat.swallowed import suppress
from rdzv.rescue.observer import EpochTop, GraphPart, LeftOut, StoredMembers, Variables, attached, beginning, unpacked
from rdzv.rescue.worker import launcher_link
from rdzv.rescue.worker.data.resumable_iterable import Pass, do_nothing
from rdzv.rescue.worker.data.script_iterators import ITERABLE, OF_LOOP
from rdzv.rescue.worker.data.way_back import Target, WayBack
from rdzv.rescue.worker.drivers.loop.declared import DeclaredTraining
from rdzv.rescue.worker.drivers.loop.place import Cut, range_in
from rdzv.rescue.worker.drivers.loop.position import Began, LoopPosition, SmallState
from rdzv.rescue.worker.drivers.loop.run import LoopRun
from rdzv.rescue.worker.files.attachments import BEGIN, Attachment
from rdzv.rescue.worker.restore import Restore, ResumedStep
from rdzv.state import exchange, generators, values
from rdzv.state.errors import Refused

OF_TOP = LeftOut("the top of its epoch has made another")


def keep_beginning(run: LoopRun) -> None:
    """Call this before the first step of a loop without epochs; see `LoopResumer.shifting`."""
    with run.disabling_on_error():
        Attachment(run.folder, BEGIN).write_bytes(zlib.compress(values.encode(beginning.read(run.state.graph))))


class LoopResumer:
    """Skips a restarted loop to its saved epoch and batch, and restores the state on the way.

    The loop calls `restore_epoch`, `restore_end` for each pass that had ended, `restore_top`, `restore_start`,
    `begin_pass` and `skip`. All ranks do so. These raise RuntimeError if the saved state does not fit.
    """

    def __init__(self, run: LoopRun, saved: ResumedStep, declared: DeclaredTraining) -> None:
        self._run = run
        self._saved = saved
        self._declared = declared
        self.step = saved.step
        self.size = saved.size
        self.shift = 0  # the items by which the script's own range begins later than the saved one
        self._before: SmallState | None = None
        self.cut: Cut | None = None
        self.may_have_been_cut = False  # see `LoopPlace.index_at`
        self.way_back: WayBack | None = None  # of the saved pass
        self.position, self.began = self._read()
        self.place = self.position.place
        chosen = run.resumption.chosen
        is_whole = not (saved.has_old_format or saved.row.left_out or chosen.stale_value)
        self.is_exact = is_whole and chosen.is_exact and not chosen.is_changed and saved.size == exchange.size()

    def shifting(self, variables: Variables, iterable: object, loaded_step: int) -> list[str]:
        """Return the names of integers such as `start` in `start + index`, by which the script may have moved a loop
        without epochs. In another job or size, one that is not the checkpoint's step may be a new setting."""
        numbers = range_in(iterable)
        if (numbers is not None and numbers.start != self.place.start) or (first := self._beginning()) is None:
            return []
        carried = StoredMembers(self._saved.row.small()["parts"])
        found = beginning.others(self._run.state.graph, first, carried, variables)
        return [name for name, count in found.items() if self._saved.is_of_this_job or abs(count - loaded_step) <= 1]

    def restore_epoch(self, variables: Variables, before: SmallState) -> None:
        """Put back the state with which the saved epoch began, before the script runs its body.

        The weights are restored too if the top of the epoch uses the model. `before` is the present small state, to
        which `undo` goes back.
        """
        self._before = before
        assert self.began.epoch is not None
        self._put(self.began.epoch, variables)
        if self.place.reads_model:
            with self._run.restoring():
                Restore(self._saved, self._run.state).restore_weights()

    def undo(self, variables: Variables | None) -> None:
        """Take back `restore_epoch`, because the script has passed over that epoch.

        Raises RuntimeError if the weights are overwritten already.
        """
        if self._before is not None and variables is not None:
            with self._run.restoring():
                if self.place.reads_model:
                    raise Refused("the script passes over its epoch")
            self._put(self._before, variables)

    def restore_top(self, top: EpochTop, file: Attachment, again: Callable[[], EpochTop]) -> bytes | int | None:
        """Put back what the top of the epoch had computed, and return its record. None: the present results count."""
        record = self.began.top if self._saved.size == exchange.size() else None
        with self._run.restoring():
            if record is None or not (other := top.put(record, file, again, may_resize=self._saved.is_of_this_job)):
                return record
        # A script that skips to its own checkpoint has another iterable, and the check shows whether that is right.
        is_skip = other == [EpochTop.ITERABLE] and self._run.iterators.resume.has_checkpoint
        self._run.left_out.note(dict.fromkeys(other, OF_TOP), is_quiet=is_skip)
        return None

    def restore_start(self, variables: Variables) -> None:
        """Put back the state with which the pass of the boundary began."""
        if self.began.start is not None and self._saved.is_of_this_job:
            self._put(self.began.start, variables)
        elif (
            self.began.start is not None and self._saved.size != exchange.size()
        ):  # no record of the top has its large data
            with self._run.restoring():
                Restore(self._saved, self._run.state).restore_others()

    def restore_end(self, number: int, variables: Variables) -> None:
        """Put back the state after an earlier pass of the saved epoch. The loop gives that pass no batches."""
        variables.read(may_end=True)
        self._put(self.began.ends[number], variables)

    def begin_pass(self, iterable: Any) -> Any:
        """Return the iterable as it was. The script may have loaded its own checkpoint, and begin a range later."""
        if exchange.rank() < self._saved.size:
            generators.put(self.began.of_pass["random"])
        if self.place.start is None or (steps := range_in(iterable)) is None:
            return iterable
        whole = range(self.place.start, steps.stop, steps.step)
        if self._before is not None and self._saved.is_of_this_job and self.place.length:  # the top has computed it
            whole = range(whole.start, whole.start + self.place.length * whole.step, whole.step)
        if whole == steps:
            return iterable
        if self._run.iterators.resume.has_checkpoint and steps.start in whole[: self.place.index + 1]:
            self.shift = whole.index(steps.start)
        if iterable is steps or isinstance(iterable, count):
            return whole
        vars(iterable).update(iterable=whole, total=len(whole))
        return iterable

    def skip(self, present: Pass, variables: Variables) -> None:
        """Move the saved pass to its batch, and then restore the whole state of the boundary."""
        small = self._saved.row.small()

        def restore_meters() -> None:
            """A generator that logs reads what the body has changed. It changes its own members by itself."""
            self._run.state.graph.restore_parts(
                {GraphPart.OBJECTS.value: small["parts"][GraphPart.OBJECTS.value]}, spared
            )
            variables.write()

        def spared(node: Any) -> Iterable[Any]:
            if node.place is variables.values:
                return [key for name, key in self.position.fetched if name == node.name]
            stems = tuple(stem for name, _ in self.position.fetched if (stem := name.rstrip("@^")))
            if not node.name.startswith(stems):
                return []
            return [None, *node.place] if node.is_mapping else [None]

        self._skip(present, attached(self.position.in_pass), restore_meters)
        variables.read()
        with self._run.restoring():
            restore = Restore(self._saved, self._run.state)
            restore.restore_small(small)
            restore.restore_optimizer()
            restore.restore_large(is_last=True)
        variables.write()
        self._run.iterators.settle()
        if self.way_back is not None:
            self.way_back.settle()

    def _beginning(self) -> Any:
        """Return the `beginning` of the saved round. None: the saved step does not have it."""
        with suppress(Exception):  # a kill may have torn the file of an earlier release
            return unpacked(zlib.decompress(Attachment(self._run.folder, BEGIN).read_bytes()))
        return None

    def _read(self) -> tuple[LoopPosition, Began]:
        return LoopPosition.of(unpacked(self._saved.position)), Began.of(unpacked(self._saved.row.began or b""))

    def _skip(self, present: Pass, position: dict[str, Any], after_first: Callable[[], object] = do_nothing) -> None:
        """Move a pass to a result of `Pass.position`. `after_first` runs after the first batch that is read again."""
        place = self.place
        sizes = (self._saved.size, exchange.size())
        position = position if sizes[0] == sizes[1] else {"state": None, "previous": {}}
        resume = self._run.iterators.resume
        target = Target(
            name=OF_LOOP,
            began=self.began.of_pass,
            position=position,
            index=place.index,
            index_at=partial(place.index_at, sizes=sizes, cut=self.cut, may_have_been_cut=self.may_have_been_cut),
            length=place.length,
            can_skip=self.position.can_skip,
            expected=resume.expected.get(ITERABLE),
            sample=self.position.batch,
            taken=position.get("left_out", 0) + place.index,
            at_checkpoint=self._run.iterators.at_checkpoint.get(ITERABLE),
            keeps_indexes=self.began.epoch is not None,
        )
        self.way_back = WayBack(present, target, resume)
        with self._run.restoring():
            self.way_back.skip_loop(after_first)
        if sizes[0] != sizes[1]:
            self.position = replace(self.position, batch=None)
            places = (place.index, place.length), (present.index, present.length)
            old, new = (f"batch {at}" + (f" of {length}" if length and at < length else "") for at, length in places)
            where = new if new == old else f"{new} instead of {old}"
            launcher_link.log_on_rank_0(
                f"the world size was {sizes[0]} and is {sizes[1]}, so the loop resumes at {where}. This epoch "
                "may repeat or leave out some samples. The global batch and the schedule change too, unless the script "
                "adapts them"
            )
        elif place.length and present.length and present.length != place.length and place.start is None:
            may_be_cut = resume.has_checkpoint if present.length < place.length else self.may_have_been_cut
            may_be_cut |= bool(self.began.of_pass.get("counts"))  # its length may shrink with each batch
            if not may_be_cut or self._run.resume_check.changed.data:
                launcher_link.log_on_rank_0(
                    f"the epoch has {present.length} batches instead of {place.length}, and goes on at batch "
                    f"{present.index}. The saved step has ended before batch {place.index}"
                )

    def _put(self, small: SmallState, variables: Variables) -> None:
        self._run.iterators.is_before_boundary = True
        with self._run.restoring():
            Restore(self._saved, self._run.state).restore_earlier(small)
        self._run.iterators.is_before_boundary = False
        variables.write()
        self._run.iterators.settle()
