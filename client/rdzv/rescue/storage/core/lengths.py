"""Whether two sets of settings differ only by another estimate of the same training's length. Pure."""

from __future__ import annotations

import math
from collections.abc import Mapping

LENGTH = "max_steps"
STEPS_MAX = 2  # by which two estimates may always differ
SHARE_MAX = 0.05  # of the earlier estimate


def earlier_estimates(new: Mapping[str, str], old: Mapping[str, str]) -> dict[str, int]:
    """Return the old values of all that differ. Empty: the estimate does not explain each difference.

    It explains a copy of the length, and a warm-up that is the same share of it.
    """
    names = [name for name, value in new.items() if old.get(name, value) != value]
    if LENGTH not in names or not all(new[name].isdecimal() and old[name].isdecimal() for name in names):
        return {}
    length = int(old[LENGTH])
    change = int(new[LENGTH]) - length
    if not length or not int(new[LENGTH]) or abs(change) > max(STEPS_MAX, SHARE_MAX * length):
        return {}

    def follows_length(name: str) -> bool:
        earlier = int(old[name])
        share = change * earlier / length
        is_derived = earlier == length or "warmup" in name
        return is_derived and math.floor(share) <= int(new[name]) - earlier <= math.ceil(share)

    return {name: int(old[name]) for name in names} if all(map(follows_length, names)) else {}
