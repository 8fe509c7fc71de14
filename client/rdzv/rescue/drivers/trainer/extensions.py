"""What an adapter may call beyond `TrainerRescue`, in four parts that it can use one by one.

All ranks make all calls from the training thread, unless a docstring says otherwise.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager
from typing import Any, Protocol

from torch import Tensor

from rdzv.observer import LeftOut, Watch
from rdzv.rescue.drivers.trainer.interface import TrainerRescue
from rdzv.rescue.files.folder import Folder


class FrameworkRescue(TrainerRescue, Protocol):
    """The rescue of a trainer that runs the user's code in its loop. The calls of the parts fit in like this:

    resume, begin, loaders.follow
    for each epoch:  loaders.begin_epoch
    for each step:   ..., end_update, hooks.after_hooks, end_step, ...
    an evaluation:   hooks.release_weights, and hooks.pause in each batch
    finish, files.keep_end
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


class Hooks(Protocol):
    """For a trainer whose hooks may change or swap the weights, evaluate them, or stop the training."""

    @property
    def is_replaying(self) -> bool:
        """Whether the saved step is being made again, and has not reached the end of its update."""

    def after_hooks(self) -> None:
        """Call this after each group of hooks between `end_update` and `end_step`."""

    def release_weights(self, *, is_update: bool = False) -> None:
        """Call this before an evaluation, and before an update that precedes `begin_update`."""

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

    def forget(self, loaders: list[Any]) -> None:
        """Call this before the trainer replaces them."""

    def begin_epoch(self) -> bool:
        """Call this after the hooks for that. Return whether they, or earlier steps, have changed the data."""

    def gather(self, mine: Any) -> list[Any]:
        """Return a value of all ranks for a `SharedReader`, such as the seed of the epoch's order. Ranks whose shards
        are elsewhere have None."""


class Files(Protocol):
    """For a trainer that keeps files beside its rescues, or does more work after its last step."""

    @property
    def folder(self) -> Folder:
        """The hidden files of this training, after `resume`."""

    @property
    def is_shared(self) -> bool:
        """Whether all nodes see the folder."""

    @property
    def saved_end(self) -> Mapping[str, Any] | None:
        """The `results` that an earlier round has given to `keep_end`. None: no round has got that far."""

    def note_checkpoint_folder(self, path: str) -> None:
        """Call this before `resume` and after each change, if trainings with one output folder differ in this one."""

    def checkpoints_since(self, step: int) -> set[str]:
        """Return the paths of those that earlier rounds have begun in this step or later. Only rank 0 knows them."""

    def keep_end(self, results: dict[str, Any], *, loaded: str | None) -> None:
        """Save what the trainer has done after `finish`. `loaded`: the checkpoint from which it has taken weights.
        With a `saved_end`, the trainer must load none, because this gives the model the weights of that round."""


class Observed(Protocol):
    """For a trainer that makes loaders from the state of their moment, as Lightning can. Any rank may call these.
    The first five need a rescue that `is_armed`."""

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
        """Put back the results of both from before the saved step. Only `make_loaders` calls this."""

    def name_left_out(self, found: Mapping[str, LeftOut]) -> None:
        """Print that no rescue has these values."""

    def disable(self, why: str) -> None:
        """Turn the rescue off. The next update reports that to all ranks."""

    def disabling_on_error(self) -> AbstractContextManager[None]:
        """Call `disable` if the block raises an exception, and go on."""


class SharedReader(Protocol):
    """An adapter's function that returns what a saved step has once for all ranks, such as the trainer's log."""

    def __call__(self, *, is_copied: bool, is_trial: bool) -> dict[str, Any]:
        """Any thread of any rank may call it, so it must make no collective.

        `is_copied`: it is called in each step, and must be cheap. `is_trial`: the result is only checked for values
        that no file could have, so it may lack a large part that is known to be plain.
        """


class Reloading(Protocol):
    """An adapter's record of the calls that have made new loaders. `begin_update` calls both methods."""

    def read(self) -> bytes:
        """Return the `RankRow.loaders` of this rank. Raises Refused."""

    def rebind(self) -> None:
        """The replayed step has restored the small state."""
