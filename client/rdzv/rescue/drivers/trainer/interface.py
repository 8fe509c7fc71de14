"""What an adapter may call. `TrainerRescue` is enough for a trainer; docs/adapters.md has a whole example.

The other protocols add what a large framework needs, one subject each. rdzv.rescue.adapter has the opposite direction.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager
from typing import Any, NamedTuple, Protocol, TypeVar

from torch import Tensor

from rdzv.observer import LeftOut
from rdzv.rescue.capture.training_state import TrainingState
from rdzv.rescue.files.folder import Folder
from rdzv.rescue.restore import ResumedStep

T = TypeVar("T")


class AgreedStop(NamedTuple):
    """The decision of a callback that asks `rdzv.should_stop()` by itself."""

    is_due: bool  # the trainer is about to stop after this step
    leaves: bool  # it need not write a checkpoint of the script first
    go_on: Callable[[], object]  # takes that stop back


class TrainerRescue(Protocol):
    """The rescue of one call of a trainer's `train()`. All ranks make all calls, from one thread, in this order:

        resume, begin
        for each step:  begin_step, note_batch, begin_update, end_update, end_step, between_steps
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

    def resume(self, asked: str | None, *, asks_newest: bool, advice: str) -> str | None:
        """Call this when the process group exists, in the place where the trainer loads a checkpoint.

        `asked`: the path of the checkpoint that the script has chosen, and `asks_newest`: it has asked for the newest
        one. `advice` ends a line with how a script does that, such as "resume=True would use it".
        If `resumed` is now set, load nothing, and move the trainer's loop and its data to `resumed.position`. Otherwise
        load the checkpoint that this returns, if there is one.
        """

    def begin(self) -> None:
        """Call this when the model is wrapped and the optimizer exists. It calls `Adapter.objects`."""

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

    def end_step(self) -> None:
        """Call this when nothing changes the weights or their averages until the next update: before an evaluation."""

    def between_steps(self, step: int, stop: AgreedStop | None = None) -> None:
        """Call this after `end_step`. If the job must stop, this saves the step and raises SystemExit."""

    def saving(self, path: str, step: int, *, can_resume: bool) -> AbstractContextManager[None]:
        """Write each regular checkpoint inside this block. `can_resume`: `resume` may return its path."""

    def finish(self) -> None:
        """Call this after the last step. It saves that step, so that a later failure does not repeat the training."""

    def close(self, error: BaseException | None = None) -> None:
        """Call this if the training ends in any other way, with its exception. A second call does nothing."""


class WithLoaders(Protocol):
    """For loaders whose data sets change while they load, and whose `state_dict()` does not have that."""

    def follow_data(self, loaders: list[Any], parts_of: Callable[[Any], Iterable[str]] = ...) -> None:
        """Call this after `begin`, and again with new loaders. `parts_of` returns the attributes of a loader that its
        trainer does not restore."""

    def begin_epoch(self) -> bool:
        """Call this after the hooks for that. Return whether they, or earlier steps, have changed the data."""

    def gather(self, mine: Any) -> list[Any]:
        """Return a value of all ranks, for `shared`. Ranks whose shards are elsewhere have None."""


class WithHooks(Protocol):
    """For a trainer that runs the user's hooks in its loop, which may change or swap the weights."""

    @property
    def is_replaying(self) -> bool:
        """Whether the saved step is being made again, and has not reached the end of its update."""

    @property
    def is_copied(self) -> bool:
        """Whether each step is copied, so that `shared` is called in each step and must be cheap."""

    def share(self, shared: Callable[[], Any], trial: Callable[[], Any] | None = None) -> None:
        """Call this after `begin_step`. `shared` returns what a rescue of that step has once for all ranks, in any
        thread. `trial` returns the part of it that may be unreadable."""

    def after_hooks(self) -> None:
        """Call this after each group of hooks between `end_update` and `end_step`."""

    def release_weights(self, *, is_update: bool = False) -> None:
        """Call this before an evaluation, and before an update that precedes `begin_update`."""

    def swap(self, swap: Callable[[], None]) -> None:
        """Call a function that exchanges the weights for others. A second call takes that back."""

    def pause(self) -> None:
        """Call this in each batch of an evaluation. It never returns if the round has broken."""

    def puts_off_stop(self) -> bool:
        """A callback calls this before it stops the trainer. True: it must make one more step."""


class WithFiles(Protocol):
    """For a trainer that keeps files beside its rescues, or does more work after its last step."""

    place: str  # see `resuming.Request`

    @property
    def folder(self) -> Folder: ...

    @property
    def is_shared(self) -> bool:
        """Whether all nodes see the folder."""

    @property
    def has_saved_end(self) -> bool:
        """Whether an earlier round has got to `keep_end`."""

    def checkpoints_since(self, step: int) -> set[str]:
        """Return the paths of those that earlier rounds have begun in this step or later."""

    def keep_end(self, results: dict[str, Any], *, loaded: str | None) -> None:
        """Save what the trainer has done after `finish`. `loaded`: the checkpoint from which it has taken weights."""

    def restore_end(self) -> dict[str, Any]:
        """Give the model its weights of `keep_end`, and return the results."""


class Reloading(Protocol):
    """A trainer that makes new loaders during its training."""

    def read(self) -> bytes:
        """Return the `RankRow.loaders` of this rank. Raises Refused."""

    def rebind(self) -> None:
        """The replayed step has restored the small state."""


class WithReloads(Protocol):
    """For a trainer that makes new loaders from the state of their moment, as Lightning can."""

    reloads: Reloading | None
    problem: str  # why the training cannot be followed. The next update reports it to all ranks

    @property
    def state(self) -> TrainingState: ...

    def begin(self, make_loaders: Callable[[], object] = ...) -> None:
        """`make_loaders` runs before anything is restored, and may call `follow_data` and `restore_earlier`."""

    def restore_earlier(self, small: Mapping[str, Any], large: Mapping[str, Tensor]) -> None:
        """Put back a result of `TrainingState.small` from before the saved step, and some large tensors by name."""

    def forget_loaders(self, loaders: list[Any]) -> None:
        """Call this before the trainer replaces them."""

    def name_left_out(self, found: Mapping[str, LeftOut]) -> None:
        """Print that no rescue has these values."""

    def disabling_on_error(self) -> AbstractContextManager[None]:
        """Turn an exception of the block into a `problem`."""


class FrameworkRescue(WithReloads, WithFiles, WithHooks, WithLoaders, TrainerRescue, Protocol):
    """All of them."""
