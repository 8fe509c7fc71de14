"""What an adapter may call beyond `TrainerRescue`, in four parts that it can use one by one.

All ranks make all calls from the training thread, unless a docstring says otherwise.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager, ExitStack
from typing import Any, Protocol

from torch import Tensor

from rdzv.rescue.observer import LeftOut, Watch
from rdzv.rescue.storage.places.folder import Folder
from rdzv.rescue.worker.drivers.trainer.interface import TrainerRescue


class FrameworkRescue(TrainerRescue, Protocol):
    """The rescue of a trainer that runs the user's code in its loop. The calls of the parts fit in like this:

    resume, begin, loaders.follow
    for each epoch:  loaders.begin_epoch
    for each step:   the calls of `TrainerRescue`, or `count_update` if it is the `counted_step`
    an evaluation:   hooks.release_weights, and hooks.pause in each batch
    finish, files.restore_end if it `has_saved_end`, files.keep_end
    """

    @property
    def hooks(self) -> Hooks: ...

    @property
    def loaders(self) -> Loaders: ...

    @property
    def files(self) -> Files: ...

    @property
    def observed(self) -> Observed: ...

    def begin(self, make_loaders: Callable[[], object] = ..., reloads: Reloading | None = None) -> None:
        """`make_loaders` runs before anything is restored, and may call `loaders.follow` and `observed.restore`."""

    def begin_step(self, step: int, batch: str, shared: SharedReader = ...) -> None:
        """The next round gets the result of `shared` as `resumed.shared`."""

    @property
    def counted_step(self) -> CountedStep | None:
        """The step that `plan_step` has planned, if it is only counted. The adapter may then set its `number` in the
        place of `begin_step`, and call only `count_update`. It still calls `between_steps` if a stop is due."""

    def count_update(self, step: int) -> None:
        """Call this in the place of `end_update`."""

    def before_counting(self, take_off: Callable[[ExitStack], object]) -> None:
        """Call a function before each row of counted steps. It takes the adapter's hooks off until the stack closes."""


class CountedStep(Protocol):
    number: int


class Hooks(Protocol):
    """For a trainer whose hooks may swap the weights, evaluate them, or stop the training."""

    @property
    def is_replaying(self) -> bool:
        """Whether the saved step is being made again, and has not reached the end of its update."""

    def release_weights(self, *, is_update: bool = False) -> None:
        """Call this before an evaluation, and before an update that precedes `begin_update`."""

    def save_soon(self) -> None:
        """Save the next step that begins, whatever the interval is. All ranks must call this in the same step."""

    def swap(self, swap: Callable[[], None]) -> None:
        """Call a function that exchanges the weights for others. A second call takes that back."""

    def pause(self) -> None:
        """Any rank calls this in each batch of an evaluation. It never returns if the round has broken."""

    def puts_off_stop(self) -> bool:
        """A callback calls this before it stops the trainer. True: it must make one more step."""


class Loaders(Protocol):
    """For loaders whose data sets change while they load, and whose `state_dict()` does not have that."""

    def follow(self, loaders: list[Any], parts_of: Callable[[Any], Iterable[str]] = ...) -> None:
        """Call this after `begin`, and again with new loaders. `parts_of` returns the attributes of a loader that its
        trainer does not restore."""

    def doubt(self, text: str) -> None:
        """Report that the data may go on elsewhere. This returns only if the job trains on."""

    def forget(self, loaders: list[Any]) -> None:
        """Call this before the trainer replaces them."""

    def begin_epoch(self) -> bool:
        """Call this after hooks such as `on_epoch_begin`. Return whether the training has changed the data by now."""

    def gather(self, mine: Any) -> list[Any]:
        """Return a value of all ranks for a `SharedReader`, such as the seed of the epoch's order. Ranks whose shards
        are elsewhere have None. The list follows a change of those."""


class Files(Protocol):
    """For a trainer that keeps files beside its rescues, or does more work after its last step."""

    @property
    def folder(self) -> Folder:
        """The hidden files of this training, after `resume`."""

    @property
    def is_shared(self) -> bool:
        """Whether all nodes see the folder."""

    @property
    def has_saved_end(self) -> bool:
        """Whether an earlier round has called `keep_end`."""

    @property
    def had_ended(self) -> bool:
        """Whether this round only repeats the last steps of a training that had ended."""

    @property
    def are_superseded(self) -> bool:
        """Whether it `had_ended`, and a later training may have written checkpoints with the same names."""

    def ends_at(self, step: int) -> bool:
        """Return whether the trainer must stop after this step, as it did. Its reason may not return, like a time."""

    def relocated(self, value: Any) -> Any:
        """Return a saved value with the absolute paths that its files have now, if the run was copied or moved."""

    def follow_best(self, path: Callable[[], str | None]) -> None:
        """`path` returns the checkpoint of the best model. No resume goes on after that has been replaced."""

    def note_checkpoint_folder(self, path: str) -> None:
        """Call this before `resume` and after each change, if each training has its own folder, like `version_N`."""

    def checkpoints_since(self, step: int) -> set[str]:
        """Return the paths of the checkpoints that were begun in this step or later. Only rank 0 knows them."""

    def is_written_since(self, step: int, checkpoint: str) -> bool:
        """Return whether this is such a checkpoint by its file, if the record has lost it. Only rank 0 knows."""

    def keep_end(self, results: dict[str, Any], *, loaded: str | None) -> None:
        """Save what the trainer has done after `finish`. `loaded`: the checkpoint from which it has taken weights."""

    def restore_end(self, load: Callable[[str], None] | None = None) -> dict[str, Any]:
        """Give the model the weights that it had at `keep_end` in an earlier round, and return those `results`.

        A sharded model gets them by `load`, from the `loaded` checkpoint or from a copy of it.
        """


class Observed(Protocol):
    """The objects that a rescue watches, for a trainer that calls the user's `train_dataloader()` during the training.

    Such a call may read any state, so the next round must repeat it with that state. A rank may make these calls alone.
    `graph`, `roots`, `small` and `large` need a rescue that `is_armed`.
    """

    @property
    def is_disabled(self) -> bool:
        """Whether this rank has found a reason to turn the rescue off."""

    @property
    def graph(self) -> Watch:
        """All that the adapter's `Objects` reach. An adapter hides the data there that it carries in another way."""

    @property
    def roots(self) -> list[object]:
        """The values of `Objects.others`."""

    def small(self) -> dict[str, Any]:
        """Return the random state, and what the training has changed so far, without its large tensors."""

    def large(self) -> dict[str, Tensor]:
        """Return the large tensors that are no weights, such as a score for each sample, by name."""

    def restore(self, small: Mapping[str, Any], large: Mapping[str, Tensor]) -> None:
        """Put back results of `small` and `large` from an earlier round. Only `make_loaders` calls this."""

    def name_left_out(self, found: Mapping[str, LeftOut]) -> None:
        """Print that no rescue has these values."""

    def disable(self, why: str) -> None:
        """Turn the rescue off. The next update reports that to all ranks."""

    def disabling_on_error(self) -> AbstractContextManager[None]:
        """Call `disable` if the block raises an exception, and go on."""


class SharedReader(Protocol):
    """An adapter's function that returns what a saved step has once for all ranks, such as the trainer's log."""

    def __call__(self, *, is_copied: bool, is_dry_run: bool) -> dict[str, Any]:
        """Any thread of any rank may call it, so it must make no collective.

        `is_copied`: it is called in each step, and must be cheap. `is_dry_run`: the result is only checked for values
        that no file could have, so it may lack a large part that is known to be plain.
        """


class Reloading(Protocol):
    """An adapter's record of the calls that have made new loaders. `begin_update` calls both methods."""

    def read(self) -> bytes:
        """Return the record, which the next round gets as `resumed.row.loaders`. Raises Refused."""

    def rebind(self) -> None:
        """The rescue has put copies into the attributes of the objects. Let these refer to the live data again."""
