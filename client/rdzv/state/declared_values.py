"""The values that a script declares as the state of its training. rdzv.declared has the public class.

They are in `vars(state)`, where names that begin with "_" are private. A state adds no hook until `rounds()`,
`rescue_point()` or one of its methods attaches a follower; see rdzv.inprocess.tracked_state.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, TypeAlias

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


class DeclaredValues:
    """The values of an `rdzv.State`, without its methods."""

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

    if TYPE_CHECKING:  # for scripts that are checked

        def __getattr__(self, name: str) -> Any: ...


def per_rank_of(state: DeclaredValues) -> dict[str, Resize | None]:
    """Return the names that were declared with `PerRank`, each with its `resize`. A later plain value keeps that."""
    return {name: resize for name, resize in vars(state)["_per_rank"].items() if name in vars(state)}
