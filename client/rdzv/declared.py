"""`rdzv.State`. Its methods need rdzv.inprocess, which a script that only declares its state never imports."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from rdzv.state.declared_values import DeclaredValues

if TYPE_CHECKING:
    from rdzv.inprocess.tracked_state import TrackedState


class State(DeclaredValues):
    """The state of a training: `step`, the number of finished steps, and everything else by name.

        state = rdzv.State(model=model, optimizer=optimizer, step=0)

    A value may be anything with `state_dict()` and `load_state_dict()`, a tensor, a generator of random numbers, or
    anything that pickle can copy. All workers have the same names. Set attributes as in any object: `state.epoch = 3`.
    Loaders, generators and values in `rdzv.PerRank` belong to their rank. All others are the same on all ranks.
    """

    def __init__(self, *, step: int = 0, **values: Any) -> None:
        super().__init__(step=step, **values)

    def load(self, checkpoint: Callable[..., int] | None = None, /, **values: Any) -> None:
        """Add values that must be made again in each round, like a model that is sharded over its workers (DTensors),
        and fill them with the newest state. All workers call this once in each iteration.

            with world.process_group("gloo"):
                model = make_sharded_model(world.size)
                optimizer = torch.optim.AdamW(model.parameters())
                state.load(load_checkpoint, model=model, optimizer=optimizer)

        Each value has `state_dict()` and `load_state_dict()`. `checkpoint` is called with these values if no worker has
        trained yet, or if shards were lost with their workers. It loads a checkpoint, if there is one, and returns its
        step. Without this function, lost shards end all workers with an error.
        """
        _tracked(self).load(checkpoint, values)

    def save(self, path: str | os.PathLike[str]) -> None:
        """Write a checkpoint with the values and the random state of all ranks. All workers call this between two
        steps, and rank 0 replaces the file in one operation. Values that were given to `load` are left out."""
        _tracked(self).save(path)

    def restore(self, path: str | os.PathLike[str]) -> int:
        """Load a checkpoint of `save` if it exists and is newer than this state, and return `step`. All workers call
        this at the beginning of each iteration. Inside the checkpoint function of `load`, it loads an older one too.

        Raises ValueError if the file is not such a checkpoint. It is read with pickle, so it must be trusted.
        """
        return _tracked(self).restore(path)


def _tracked(state: State) -> TrackedState:
    from rdzv.inprocess.tracked_state import attach

    return attach(state)
