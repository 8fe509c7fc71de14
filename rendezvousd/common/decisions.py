"""What operators have decided about a job. Its nodes keep this for a daemon without memory.

The protocol has a message with the name of each class.
"""

from __future__ import annotations

from msgspec import Struct

REMOVALS_KEPT = 16


class Steered(Struct, frozen=True, kw_only=True):
    """The options that an operator can change, as in SetOptionsRequest."""

    min_nodes: int
    max_nodes: int
    max_restarts: int
    target_nodes: int = 0
    grace_ms: int = 0

    @property
    def asks_for_tolerance(self) -> bool:
        """Whether a job with these options outlives the loss of a node, whatever its launchers have asked for."""
        return self.max_restarts > 0 or self.min_nodes < self.max_nodes


class Removal(Struct, frozen=True, kw_only=True):
    node_name: str
    text: str  # who has removed it and why, for people


class Decisions(Struct, frozen=True, kw_only=True):
    number: int = 0  # it grows with each decision; 0: there is none
    steered: Steered | None = None
    removals: tuple[Removal, ...] = ()
    closed: str = ""  # who has closed the job before this one and why, for people
    has_store: bool = False  # the job has written to its own store; see core.store.store_loss
    ends_same_training: bool = False  # see core.scaling.same_training
