"""What a job remembers about its planned changes."""

from __future__ import annotations

from msgspec import Struct


class GrowthBackoff(Struct, frozen=True, kw_only=True):
    """Limits on growth, and the count of short rounds."""

    required_s: float = 0.0  # a round must run this long before it is broken for growth
    short_rounds: int = 0  # in a row
    admitted_at: float | None = None  # when a round was last broken to let nodes in
    waited_s: float = 0.0  # how long the first of those nodes had waited
