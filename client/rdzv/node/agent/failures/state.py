"""The state of the policy for failures."""

from __future__ import annotations

from collections.abc import Mapping

from msgspec import Struct, field

from rdzv.node.agent.failures.gate_state import Gate
from rdzv.node.agent.failures.no_progress import Steps
from rdzv.node.agent.failures.starts import Starts


class FailureState(Struct, frozen=True, kw_only=True):
    """What a node remembers of its failures, its health, and the peers that it can reach."""

    steps: Steps = field(default_factory=Steps)  # of the rounds before the present one
    starts: Starts = Starts()
    gate: Gate = field(default_factory=Gate)
    victims_since: float | None = None  # since when the stop waits for the first failure
    instant_failures: int = 0  # rounds in a row whose workers failed within AT_ONCE_S on this node
    pause_until: float = 0.0  # no offer is made before
    reached: Mapping[str, bool] = field(default_factory=dict)  # whether it reaches a peer's store, by offer id
    reaching: frozenset[str] = frozenset()  # offer ids with an open attempt
