"""What an adapter may call. `TrainerRescue` is enough for a trainer; __init__.py has a whole example.

extensions.py adds what a large framework needs. rdzv.rescue.worker.adapter has the opposite direction.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from pathlib import Path
from typing import NamedTuple, NoReturn, Protocol, TypeVar

from rdzv.rescue.storage.core.settings import Change
from rdzv.rescue.worker.restore import ResumedStep

T = TypeVar("T")


class AgreedStop(NamedTuple):
    """The decision of a callback that asks `rdzv.should_stop()` by itself."""

    is_due: bool  # the trainer is about to stop after this step
    leaves: bool  # it need not write a checkpoint of the script first
    go_on: Callable[[], object]  # takes that stop back


class TrainerRescue(Protocol):
    """The rescue of one call of a trainer's `train()`. All ranks make all calls, from one thread, in this order:

        resume, begin
        for each step:  begin_step, note_batch, begin_update, end_update, after_hooks, end_step, between_steps
        finish, or close with the exception

    `saving` may follow any `end_step`. Each call is harmless if the training cannot be followed. Before
    `between_steps`, call `rdzv.progress(step=...)`, so that the launcher can tell a hang from a long step.

    A rescue has the state after update N, and the adapter's position *before* step N. So a resumed trainer makes step N
    again, and the rescue overwrites its result. The trainer then repeats what followed, such as an evaluation.
    """

    @property
    def resumed(self) -> ResumedStep | None:
        """The saved step, from `resume` until the trainer has made that step again. An adapter uses its `position`,
        its `size` in ranks, and `is_final`, which means that the training had ended."""

    @property
    def is_armed(self) -> bool:
        """Whether steps are being saved. If not, the adapter need not read its position."""

    @property
    def is_off(self) -> bool:
        """Whether the job has printed that it cannot save this training. The adapter must then change nothing."""

    @property
    def exports(self) -> bool:
        """Whether the adapter must call `export` after the first step. It is known after `resume`."""

    @property
    def changes(self) -> list[Change] | None:
        """The new settings, if `resumed` is the step of a rescue that the job only reads. An adapter may add some."""

    def resume(self, asked: str | None, *, asks_newest: bool, advice: str) -> str | None:
        """Call this when the process group exists, in the place where the trainer loads a checkpoint.

        `asked`: the path of the checkpoint that the script has chosen, and `asks_newest`: it has asked for the newest
        one. `advice` ends a line with how a script does that, such as "resume=True would use it".
        If `resumed` is now set, load nothing, and move the trainer's loop and its data to `resumed.position`. Otherwise
        load the checkpoint that this returns, if there is one.
        """

    def begin(self) -> None:
        """Call this when the model is wrapped and the optimizer exists. It calls `Adapter.objects`."""

    def plan_step(self, *, must_save: bool = False) -> bool:
        """Return whether the next step may be saved. If not, the adapter need not read its position for it.

        This call is optional, and precedes `begin_step`. `must_save`: an evaluation, a checkpoint or the end is known
        to follow that step. It must be the same on all ranks.
        """

    def begin_step(self, step: int, batch: str) -> None:
        """Call this before a step takes its first batch. `step` counts from 1 over all epochs. `batch` says for people
        where its data begins, such as "batch 7 of epoch 2"."""

    def note_batch(self, batch: T) -> T:
        """Record a batch for the check of a resume, and return it. Call this for each micro-batch."""

    def begin_update(self) -> None:
        """Call this after the last backward pass, before the optimizer's step. It calls `Adapter.position`, and before
        that `Adapter.seek` if the step is made again."""

    def end_update(self, step: int) -> None:
        """Call this after the steps of the optimizer and of its scheduler."""

    def after_hooks(self) -> None:
        """Call this after each group of callbacks between `end_update` and `end_step`, because they may change the
        weights or their average. A trainer without such callbacks leaves it out."""

    def end_step(self) -> None:
        """Call this before an evaluation. The weights and their averages must now stay until the next update."""

    def export(self, name: str, save: Callable[[Path], object]) -> NoReturn:
        """Write the checkpoint of `--rescue-export`, and end the worker. This call is optional, and follows `end_step`.

        `save` writes a whole checkpoint to a path that ends with `name`.
        """

    def between_steps(self, step: int, stop: AgreedStop | None = None) -> None:
        """Call this after `end_step`. If the job must stop, this saves the step and raises SystemExit."""

    def saving(self, path: str, step: int, *, can_resume: bool) -> AbstractContextManager[None]:
        """Write each regular checkpoint inside this block. `can_resume`: `resume` may return its path."""

    def finish(self) -> None:
        """Call this after the last step. It saves that step, so that a later failure does not repeat the training."""

    def close(self, error: BaseException | None = None) -> None:
        """Call this if the training ends in any other way, with its exception. A second call does nothing."""
