"""Copy each finished step into the launcher's memory. A break then needs no living worker."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import Any

from rdzv.api import stopping
from rdzv.compat.swallowed import suppress
from rdzv.rescue.storage.places.folder import Folder
from rdzv.rescue.storage.places.place import within
from rdzv.rescue.worker import launcher_link, messages
from rdzv.rescue.worker.stores.gpu import Gpu
from rdzv.rescue.worker.stores.slots.filler import SlotFiller
from rdzv.rescue.worker.stores.store import FinishedStep, Store, gather_rows
from rdzv.state import exchange
from rdzv.state.errors import Refused
from rdzv.state.exchange import Exchange, RankStates

LAST_COPY_S = 2.0  # at a break; the launcher waits 10 s for an answer
LATE_CHECK_S = 0.5
CATCH_UP_S = 5.0
MISSED_STOP = (
    "no step has ended in time for the stop, so the job keeps the snapshot of step {saved}, and will repeat the steps "
    "up to {finished} (--rescue-interval)"
)


class SlotStore(Store):
    """The store that copies. It reads only the small state of a `FinishedStep`, and `filler` adds the tensors."""

    is_copying = True

    def __init__(
        self,
        folder: Folder,
        ranks: Exchange,
        filler: SlotFiller,
        *,
        wait_for_copy: Callable[[float], object] | None = None,
        fall_back: Callable[[str], None] | None = None,
    ) -> None:
        """`wait_for_copy` takes a limit in seconds. `fall_back` replaces this store if its slots fail; see `allow`."""
        self._filler = filler
        self._wait_for_copy = wait_for_copy or filler.wait
        self._fall_back = fall_back
        self._gpu = Gpu()
        self._is_marked = False
        self._is_settled = False  # all hooks after the last update have run
        ranks.keep_to_peers()
        super().__init__(folder, ranks)
        self.count_step = filler.voter.times.note_boundary
        launcher_link.send(messages.Sharded())

    @property
    def unsaved_steps(self) -> int:
        return self._filler.voter.plan.tickets[0].gap - 1

    @property
    def has_short_steps(self) -> bool:
        return self._filler.has_short_steps

    @property
    def is_due(self) -> bool:
        return self._filler.is_due

    @property
    def may_overlap(self) -> bool:
        return self._filler.voter.may_overlap

    @property
    def quiet_steps(self) -> int:
        voter = self._filler.voter
        return max(0, voter.plan.quiet_until - voter.times.reached - 1)

    def allow(self, interval_s: float | None, *, has_fallback: bool) -> None:
        self._filler.voter.interval_s = interval_s
        self._filler.voter.has_other_store = has_fallback

    def needs_next_step(self, *, is_requested: bool) -> bool:
        voter = self._filler.voter
        boundary = voter.times.reached + 1
        if is_requested:
            voter.request(range(boundary, boundary + 1))
        return not voter.plan.skips(boundary)

    def reading(self) -> AbstractContextManager[None]:
        return self._filler.voter.times.reading()

    def note_reading(self, seconds: float) -> None:
        self._filler.note_reading(seconds)

    def release_resumed(self) -> None:
        self._filler.voter.release_resumed()

    def skip_step(self, step: int) -> None:
        self._filler.skip_step(step)

    def note_spoiled(self, is_spoiled: bool) -> None:
        self._filler.voter.is_spoiled = is_spoiled

    def gather(self, read: Callable[[bool], Any], is_flagged: Callable[[], bool] = bool) -> RankStates:
        """The agreement travels with the small state, because each collective makes a step wait for the GPU."""
        found: list[RankStates] = []

        def greatest(numbers: Sequence[int]) -> list[int]:
            found.append(gather_rows(self._ranks, read, is_flagged, numbers))
            return found[0].greatest

        self._filler.before_update(greatest)
        self._is_marked = False
        self.before_copy()
        return found[0]

    def end_update(self, step: FinishedStep | None, *, is_settled: bool = False) -> None:
        self._is_settled = is_settled
        super().end_update(step)
        if step is not None and is_settled:
            self._filler.end_step(step.step, self._reader(step))

    def skip_update(self) -> None:
        """Most such steps have no vote."""
        self.last = None
        if self._filler.voter.is_vote_due:
            try:
                self._filler.before_update()
            except Refused as why:
                self.give_up(str(why))

    def file_last_snapshot(self) -> int | None:
        try:
            self._filler.file_now()
        except Refused as why:
            self.give_up(str(why))
        return self._filler.whole_step

    def give_up(self, why: str) -> None:
        voter = self._filler.voter
        if self._fall_back is not None and voter.has_other_store and voter.has_failed:
            self._fall_back(why)
            voter.shelf.free()
        else:
            super().give_up(why)

    def release_weights(self, *, is_update: bool = False) -> None:
        self._filler.wait()

    def save_now(self, *, is_final: bool = False) -> bool:
        """A launcher that leaves writes its slots itself. A later training needs them, so the last step is written."""
        if not self.is_armed or (step := self.last) is None:
            self.name_missed_stop()
            return self.is_armed
        try:
            is_copied = self._filler.keep_now(step.step, self._reader(step))
            is_saved = is_copied and (self._filler.file_now() if is_final else self._filler.can_be_filed())
        except Refused as why:
            self.give_up(str(why))
            return False
        if is_saved and exchange.rank() == 0:
            launcher_link.send(messages.Saved(step.step, "" if is_final else f"all ranks have copied step {step.step}"))
        return is_saved

    def answer(self, order: str) -> None:
        """Let the last copy end, because the step counts only if all ranks have it."""
        with suppress(Exception):  # such as a sticky error of CUDA
            is_between_updates = self.guard.freeze()
            _try_for(LATE_CHECK_S, self._read_late_checks)
            self.compare_skipped()
            self._wait_for_copy(LAST_COPY_S)
            if is_between_updates:
                _try_for(CATCH_UP_S, self._catch_up)
            self.name_missed_stop()
        launcher_link.send(messages.HoldsNothing())

    def close_with(self, error: Exception) -> None:
        self.compare_skipped()
        if not self.guard.is_updating:
            _try_for(CATCH_UP_S, self._catch_up)
        self.close()

    def close(self) -> None:
        self._filler.close()
        super().close()

    def mark(self) -> None:
        self._is_marked = True
        self._filler.mark()

    def name_missed_stop(self) -> None:
        voter = self._filler.voter
        whole = voter.plan.whole
        if (
            stopping.is_prepared()
            and voter.plan.has_gaps
            and whole is not None
            and whole.step < voter.times.finished - 1
        ):
            launcher_link.say_once(MISSED_STOP.format(saved=whole.step, finished=voter.times.finished))

    def _read_late_checks(self) -> None:
        """A faster rank may have refused the last update. The daemon finds the origin only if this one reports too."""
        self.before_copy()
        self.at_break()

    def _catch_up(self) -> None:
        """Copy the last step if slow copies have left it out. One rank is enough, as for a survivor's file.

        The ranks may have stopped in different hooks of the script. Their shards must then not form one snapshot.
        """
        self._filler.wait()
        if (
            (step := self.last) is not None
            and self._filler.voter.has_other_store
            and self._filler.lags_behind(step.step)
        ):
            with self._gpu.beside_training(step.on_gpu):
                step.verify()
                variant = "" if self._is_settled else f"hooks{step.refreshes}"
                self._filler.copy_alone(step.step, self._reader(step), variant)

    def _reader(self, step: FinishedStep) -> Callable[[], dict[str, Any]]:
        self.before_copy()
        if not self._is_marked:
            self.mark()
        return lambda: dict(step.read().files[""])


def _try_for(seconds: float, call: Callable[[], None]) -> None:
    """Make a call that may wait for a broken GPU."""
    with suppress(Exception):
        within(seconds, call)
