"""The interface between a training and the place that keeps its last finished step."""

# ruff: noqa: B027  a store overrides only the calls that concern it

from __future__ import annotations

import threading
import time
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from rdzv.rescue.storage.places.folder import Folder
from rdzv.rescue.worker import launcher_link, messages
from rdzv.rescue.worker.files.writer import Contents
from rdzv.state import exchange
from rdzv.state.errors import Refused
from rdzv.state.exchange import Exchange, RankStates
from rdzv.state.guard import StepGuard
from rdzv.state.snapshot import Snapshot


@dataclass(frozen=True, kw_only=True)
class FinishedStep(Snapshot[Contents]):
    """A step that can be saved, and the file that it would be written to."""

    target: Path
    refreshes: int = 0  # see `SavedStep`
    made_at: float = field(default_factory=time.monotonic)
    why_not: Callable[[], str] = str  # returns why it must not replace its target; empty: it may


def gather_rows(
    ranks: Exchange, read: Callable[[bool], Any], is_flagged: Callable[[], bool] = bool, more: Sequence[int] = ()
) -> RankStates:
    """`Exchange.gather`, with a line when the buffers no longer fit."""
    had_buffers = ranks.has_optional
    rows = ranks.gather(read, is_flagged, more)
    if had_buffers and not ranks.has_optional:
        launcher_link.log_on_rank_0(
            f"the small state of {len(rows)} ranks has more than {exchange.TABLE_BYTES >> 20} MB, so a rescue "
            "gives all of them the buffers of one rank, such as the statistics of BatchNorm"
        )
    return rows


class Store(ABC):
    """Keeps the last finished step of one training, and answers the launcher when the round breaks.

    In each step, all ranks call `begin_update` and then `end_update`. The launcher's thread calls `answer`. A driver
    need not know which store it has. The defaults are those of one that needs each step, and copies none.
    """

    is_copying = False

    def __init__(self, folder: Folder, ranks: Exchange) -> None:
        self.guard, self.is_armed = StepGuard(), True
        self.last: FinishedStep | None = None  # None: the worker has nothing that its checkpoint lacks
        self.folder, self._ranks, self._writing = folder, ranks, threading.RLock()
        self._has_advanced = self._has_given_up = False
        self.compare_skipped: Callable[[], object] = bool  # see rdzv.rescue.worker.check.stale_steps
        self.before_copy: Callable[[], object] = lambda: None  # it never returns if the last update must not count
        self.at_break: Callable[[], object] = lambda: None  # the same for unsaved steps, which all ranks then report
        self.count_step: Callable[[int], object] = id  # stands for `skip_update` and `skip_step` in the `quiet_steps`
        self.at_give_up: Callable[[], object] = bool
        self.is_odd = False  # this rank's weights differ from those of the majority
        self._checkpoint: tuple[float, float | None] = time.monotonic(), None  # when, and how long it took
        launcher_link.arm(self, str(folder.stem))

    @property
    def unsaved_steps(self) -> int:
        """The most steps that follow the present one without being saved."""
        return 0

    @property
    def has_short_steps(self) -> bool:
        """Whether one more step is known to delay a stop only a little."""
        return False

    @property
    def is_due(self) -> bool:
        """Whether the next `end_update` may save its step."""
        return True

    @property
    def may_overlap(self) -> bool:
        """Whether a step may be saved beside the next one."""
        return False

    @property
    def quiet_steps(self) -> int:
        """The number of next steps that the driver only has to count, unless it makes another call meanwhile."""
        return 0

    def allow(self, interval_s: float | None, *, has_fallback: bool) -> None:
        """Set this rank's vote on the interval, and whether a survivor could take over from this store."""

    def needs_next_step(self, *, is_requested: bool) -> bool:
        """Return whether the driver must read the next step. All ranks call this before its first batch."""
        return True

    def reading(self) -> AbstractContextManager[None]:
        """Count this block as a part of the cost of the next saved step."""
        return nullcontext()

    def note_reading(self, seconds: float) -> None:
        """Add the time for which a resume would read data again to the stated cost of a failure."""

    def release_resumed(self) -> None:
        """Let the files of the resumed step give way to those of the script. All ranks must have restored it."""

    def skip_update(self) -> None:
        """Call this in the place of `begin_update` in a step that is not read."""

    def skip_step(self, step: int) -> None:
        """The same for `end_update`."""

    def mark(self) -> None:
        """Take the tensors as they are now for those of the step."""

    def note_spoiled(self, is_spoiled: bool) -> None:
        """Record whether the weights of this rank are not finite."""

    def file_last_snapshot(self) -> int | None:
        """Write it to the folder and return its step, if a training has ended within a gap. All ranks call this."""
        return None

    def name_missed_stop(self) -> None:
        """Print which steps a stop has left unsaved."""

    def gather(self, read: Callable[[bool], Any], is_flagged: Callable[[], bool] = bool) -> RankStates:
        """Return what `read` returns on all ranks. Its argument is False if it must leave out the buffers of its rank.
        Raises Refused on all ranks."""
        return gather_rows(self._ranks, read, is_flagged)

    def begin_update(self, read: Callable[[bool], Any], is_flagged: Callable[[], bool] = bool) -> RankStates | None:
        """`gather`, and lock the state until `end_update`. None: the training is not followed."""
        try:
            if self.is_armed:
                ranks = self.gather(read, is_flagged)
                self.guard.begin_update()
                return ranks
        except Refused as why:
            self.give_up(str(why))
        return None

    def end_update(self, step: FinishedStep | None, *, is_settled: bool = False) -> None:
        """Unlock the state. None: the step is saved already. Call it again after hooks that may change the state, the
        last time with `is_settled`. Raises Refused on all ranks."""
        self._ranks.collectives.confirm()  # the script may have made a collective since the update
        if not self.guard.is_updating:
            self.guard.begin_update()
        if step is not None:
            self.note_advance()
        self.last = step
        self.guard.finish_step()

    def note_advance(self) -> None:
        """Tell the launcher once that this round has finished a new step."""
        if not self._has_advanced:
            self._has_advanced = True
            self.folder.is_away = False  # the resume has read all that it needs, and the server may return
            launcher_link.send(messages.Advanced())

    def release_weights(self, *, is_update: bool = False) -> None:
        """Return when the weights may change outside of `begin_update`, as for an evaluation."""
        self.guard.pause()

    def swap(self, swap: Callable[[], None]) -> None:
        """Call a function that exchanges the weights for others. A second call takes that back."""
        self.release_weights()
        swap()

    @abstractmethod
    def save_now(self, *, is_final: bool = False) -> bool:
        """Return whether the job now loses nothing of worth if it stops. All ranks call this between two steps.

        `is_final`: the training has ended. A later failure would repeat all of it, so this save is never skipped.
        """

    @abstractmethod
    def answer(self, order: str) -> None:
        """Follow an order of the launcher, and report the result. After `hold`, the state stays until `close`."""

    def keep(self) -> bool:
        """Save the last step however long that takes, and stop following the training. Return whether it is saved."""
        self.note_checkpoint(0.0)
        is_saved = self.last is not None and self.save_now()
        self.close()
        return is_saved

    def note_checkpoint(self, took_s: float | None = None) -> None:
        """Record that the script has saved a checkpoint, to which the job could go back."""
        self._checkpoint = time.monotonic(), self._checkpoint[1] if took_s is None else took_s

    def arrive(self) -> None:
        self.guard.arrive()

    def must_outlive_error(self) -> bool:
        """Return whether this worker must stay for the rescue, although its own exception has ended the script."""
        return False

    def close_with(self, error: Exception) -> None:
        """Keep the last step for as long as this exception exists. A script that catches it can then free its model."""
        self.arrive()
        witness = vars(error)["rdzv_witness"] = set[None]()  # an exception itself has no weak references
        finalizer = weakref.finalize(witness, self.close)
        finalizer.atexit = False

    def give_up(self, why: str) -> None:
        """Print why this training cannot be rescued, and follow it no further. All ranks do this at the same step."""
        launcher_link.name_obstacle(why)
        self._has_given_up = True
        self.close()
        self.at_give_up()

    def close_together(self) -> None:
        """Return when all ranks have closed their stores. Call it before any rank goes on for its handler of SIGTERM.

        The first such rank ends the round. Launchers then hold each worker whose store is open, and kill it.
        """
        self.close()
        self._ranks.barrier()

    def close(self) -> None:
        with self._writing:
            launcher_link.disarm(self, has_given_up=self._has_given_up)
            self.is_armed, self.last = False, None
            self.guard.close()
