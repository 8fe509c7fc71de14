"""The options for the shape of a job's rounds."""

from __future__ import annotations

import math
from dataclasses import dataclass

from rdzv.node.cli.arguments import UsageError
from rdzv.node.cli.values import Values, as_whole


@dataclass(frozen=True, slots=True, kw_only=True)
class Shape:
    node_multiple: int = 1
    segment_size: int = 0  # 0: no segments
    has_label: bool = False  # the user has given the node's domain

    def nodes(self, least: int, most: int) -> tuple[int, int]:
        """Return the smallest and the largest size in this range that a round can have. Raises UsageError."""
        unit = math.lcm(self.node_multiple, self.segment_size or 1)
        first, last = least + -least % unit, most - most % unit
        if first > last:
            given = {"--node-multiple": self.node_multiple, "--segment-size": self.segment_size}
            options = " and ".join(f"{name}={value}" for name, value in given.items() if value > 1)
            sizes = least if least == most else f"{least}:{most}"
            raise UsageError(f"--nnodes={sizes} holds no multiple of {unit} ({options}); the next one is {first}")
        return first, last


def shape_options(values: Values, *, has_label: bool) -> Shape:
    """Raises UsageError."""
    return Shape(
        node_multiple=values.take("node_multiple", 1, as_whole(1)),
        segment_size=values.take("segment_size", 0, as_whole(1)),
        has_label=has_label,
    )
