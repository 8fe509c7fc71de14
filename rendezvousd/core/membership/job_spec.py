"""The options that all nodes of a job share."""

from __future__ import annotations

import functools
import math

from msgspec import Struct

from rendezvousd.common.model import Grow, OnDaemonLoss
from rendezvousd.core.settings import Timing


class JobSpec(Struct, frozen=True, kw_only=True):
    """Options that all nodes of a job must agree on."""

    min_nodes: int
    max_nodes: int
    max_restarts: int = 0
    on_daemon_loss: OnDaemonLoss = OnDaemonLoss.CONTINUE
    grow: Grow = Grow.QUIET
    # The number of nodes that an operator wants, from min_nodes to max_nodes; 0: as many as there are.
    target_nodes: int = 0
    # How long workers may save their state before an operator's change of the number of nodes. 0: they are stopped at
    # once.
    scale_grace_s: float = 0.0
    # min_nodes, max_nodes and target_nodes are multiples of these two. See membership.shape.
    node_multiple: int = 1
    segment_size: int = 0  # 0: no segments
    dividend: int = 0  # the number of nodes of each round divides it; 0: there is none
    timing: Timing = Timing()
    # Fields of `timing` that the node set itself, and "lease_s". The others are defaults of its daemon.
    given: tuple[str, ...] = ()

    @property
    def wanted_nodes(self) -> int:
        """The number of nodes of a round if enough are there. The others are spares."""
        return self.target_nodes or self.max_nodes

    @property
    def unit(self) -> int:
        """The number of nodes that each round's size must be a multiple of, by `--node-multiple` and
        `--segment-size`."""
        return math.lcm(self.node_multiple, self.segment_size or 1)

    @property
    def divisors(self) -> tuple[int, ...]:
        """The multiples of `unit` that divide `dividend`, sorted. Empty: there is no dividend."""
        return divisors(self.dividend, self.unit) if self.dividend else ()


@functools.lru_cache(maxsize=64)
def divisors(number: int, unit: int) -> tuple[int, ...]:
    """Return the multiples of `unit` that divide `number`, sorted."""
    found = {it for low in range(1, math.isqrt(number) + 1) if not number % low for it in (low, number // low)}
    return tuple(sorted(it for it in found if not it % unit))
