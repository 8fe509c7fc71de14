"""What a framework, or a hand-written loop, tells a `Run` about its training."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

from torch import Tensor
from torch.nn import Module

from rdzv.state.declared_values import DeclaredValues


@dataclass(frozen=True, kw_only=True)
class Description:
    """What is known of a training before it begins. rdzv.rescue.storage.core.recognition explains the fingerprints."""

    model: Module
    output: str  # the folder of its checkpoints
    home: str = ""  # the script's whole output folder, if that contains `output`
    settings: Mapping[str, str] = field(default_factory=dict)
    details: Mapping[str, str] = field(default_factory=dict)
    data: object = None  # a data set, a loader, or an object that has them
    samples: int | None = None  # in its data set, for `Request.old_name`
    has_loaded_end: bool = False  # the script has no step left, so its weights are not those of a beginning
    loaded_weights: Sequence[str] = ()  # of a loop: the keys of its present weights in `Index.saves`
    # Sets some settings and details back, if the script has only estimated its `max_steps` again.
    put_estimates: Callable[[Mapping[str, int]], None] | None = None


class Masters(Protocol):
    """The tensors that an optimizer updates, if the model's trained weights are only made from them."""

    def tensors(self) -> list[Tensor]: ...

    def skips_bad_updates(self) -> bool:
        """Return whether the framework itself makes no update with gradients that are not finite."""

    def begin_check(self) -> Callable[[], None]:
        """Return a function that raises Refused if the present weights are not those of the masters. Only that function
        waits for a GPU."""

    def refresh(self) -> None:
        """Make the weights from the masters. All ranks call this."""


@dataclass(frozen=True, kw_only=True)
class Objects:
    """Where the state of a training begins. All that these objects reach is carried once a step has changed it."""

    models: Mapping[str, Module]  # their weights and buffers are always carried
    optimizers: Sequence[Any]
    others: Sequence[tuple[str, object]] = ()  # by name, such as the trainer and its callbacks
    stateful: Sequence[Any] = ()  # an update changes their `state_dict()`: schedulers, a gradient scaler
    declared: DeclaredValues | None = None
    kept_frozen: Sequence[Tensor] = ()  # weights below adapters that a regular checkpoint has too
    masters: Masters | None = None
    needs_copies: bool = False  # the weights change before `begin_update`, so no survivor could write them
    has_own_save: bool = False  # see `Names`
    is_portable: bool = True  # False: its position holds only for this number of ranks


class Adapter(Protocol):
    """Describes one training to its `Run`. All ranks get the same calls."""

    def identity(self) -> Description:
        """Called first, to recognise the training of an earlier round."""

    def objects(self) -> Objects:
        """Called when the training begins. Raises Refused, on all ranks, if it cannot be followed."""

    def position(self) -> dict[str, Any]:
        """Return what only the framework knows of this rank, as tensors and plain values. Called in each step."""

    def seek(self, position: dict[str, Any]) -> None:
        """Put back what the replayed step has changed of a position, such as a sum of losses. Most adapters need
        nothing.

        It is called in `begin_update`, which is too late to move the loop or its data. Do that after `resume`.
        """
