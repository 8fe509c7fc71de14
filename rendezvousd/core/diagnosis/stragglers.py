"""Find the slowest worker of a round. It decides nothing: people see it."""

from __future__ import annotations

import statistics
from collections.abc import Mapping

from msgspec import Struct

from rendezvousd.common.model import Progress

# A worker is named as slow if its steps take this much longer than the median. Less is noise.
STRAGGLER_RATIO = 1.2
# The same, if the others wait for it during this share of their time.
EXCESS = 0.25
EXCESS_MAX = 0.99


class Straggler(Struct, frozen=True):
    """A worker that is much slower than the others."""

    node: int  # the group rank of its node
    local_rank: int
    ratio: float  # time of its steps, divided by the median of all nodes


def straggler(nodes: Mapping[int, Progress]) -> Straggler | None:
    """Return the slowest worker of a round, if it is much slower than the others. `nodes`: by group rank."""
    times_s = [it.step_s for it in nodes.values() if it.step_s > 0]
    if not times_s:
        return None
    median_s = statistics.median_low(times_s)
    node = max(nodes, key=lambda rank: nodes[rank].slowest_s)
    ratio = nodes[node].slowest_s / median_s
    if ratio >= STRAGGLER_RATIO:
        return Straggler(node, nodes[node].slowest, ratio)
    node = max(nodes, key=lambda rank: nodes[rank].busiest_own)  # collectives make all steps equally long
    excess = nodes[node].busiest_own - statistics.median_low([it.own for it in nodes.values() if it.own] or [1.0])
    return Straggler(node, nodes[node].busiest, 1 / (1 - min(excess, EXCESS_MAX))) if excess >= EXCESS else None
