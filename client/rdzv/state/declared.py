"""`rdzv.State` and `rdzv.PerRank`: the values that a script declares as the state of its training.

A State is passive. Its values are in `vars(state)`, where names that begin with "_" are private. It adds no hook until
`rounds()`, `rescue_point()` or one of its methods attaches a follower; see rdzv.inprocess.state.
"""

from __future__ import annotations

import importlib
import os
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Protocol, TypeAlias

Resize: TypeAlias = Callable[[list[Any], int, int], Any]

FOLLOWER = "_follower"  # its name in `vars(state)`


@dataclass(frozen=True)
class PerRank:
    """Declares a value of a `State` that differs between ranks, like a position in the data.

        state = rdzv.State(model=model, reader=rdzv.PerRank(reader, resize=split_again))

    `state.reader` is the value itself. A worker that takes over a rank gets the value of that rank.

    `resize(old, rank, size)` is called on each worker when the world size has changed. `old` has the content of each
    earlier rank: its `state_dict()`, or the value itself if it has none. It returns the content for `rank`.
    """

    value: Any
    resize: Resize | None = field(default=None, kw_only=True)

    def __post_init__(self) -> None:
        if self.resize is not None and not callable(self.resize):
            raise TypeError(f"resize: need a function (old, rank, size), got {self.resize!r}")


class State:
    """The state of a training: `step`, the number of finished steps, and everything else by name.

        state = rdzv.State(model=model, optimizer=optimizer, step=0)

    A value may be anything with `state_dict()` and `load_state_dict()`, a tensor, a generator of random numbers, or
    anything that pickle can copy. All workers have the same names. Set attributes as in any object: `state.epoch = 3`.
    Loaders, generators and values in `rdzv.PerRank` belong to their rank. All others are the same on all ranks.
    """

    def __init__(self, *, step: int = 0, **values: Any) -> None:
        vars(self)["_per_rank"] = {}
        self.step = step
        for name, value in values.items():
            setattr(self, name, value)

    def __setattr__(self, name: str, value: Any) -> None:
        declared, value = (value, value.value) if isinstance(value, PerRank) else (None, value)
        if declared is not None and name == "step":
            raise TypeError("state.step cannot be PerRank: all ranks count the same steps. Use another name")
        if (follower := vars(self).get(FOLLOWER)) is not None:
            follower.before_set(name, value, is_per_rank=declared is not None)
        super().__setattr__(name, value)
        if declared is not None:
            vars(self)["_per_rank"][name] = declared.resize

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
        _follower_of(self).load(checkpoint, values)

    def save(self, path: str | os.PathLike[str]) -> None:
        """Write a checkpoint with the values and the random state of all ranks. All workers call this between two
        steps, and rank 0 replaces the file in one operation. Values that were given to `load` are left out."""
        _follower_of(self).save(path)

    def restore(self, path: str | os.PathLike[str]) -> int:
        """Load a checkpoint of `save` if it exists and is newer than this state, and return `step`. All workers call
        this at the beginning of each iteration. Inside the checkpoint function of `load`, it loads an older one too.

        Raises ValueError if the file is not such a checkpoint. It is read with pickle, so it must be trusted.
        """
        return _follower_of(self).restore(path)

    if TYPE_CHECKING:  # for scripts that are checked

        def __getattr__(self, name: str) -> Any: ...


def per_rank_of(state: State) -> dict[str, Resize | None]:
    """Return the names that were declared with `PerRank`, each with its `resize`. A later plain value keeps that."""
    return {name: resize for name, resize in vars(state)["_per_rank"].items() if name in vars(state)}


class StateFollower(Protocol):
    """Follows one State through its steps, and runs the State's methods of the same names."""

    def before_set(self, name: str, value: object, *, is_per_rank: bool) -> None:
        """Called before the State gets a value. Raises TypeError if that cannot be followed."""

    def load(self, checkpoint: Callable[..., int] | None, values: dict[str, Any]) -> None: ...
    def save(self, path: str | os.PathLike[str]) -> None: ...
    def restore(self, path: str | os.PathLike[str]) -> int: ...


def _follower_of(state: State) -> StateFollower:
    # By name, because that package is built on this one.
    follower: StateFollower = importlib.import_module("rdzv.inprocess.state").attach(state)
    return follower
