"""Compare the records of two runs of one command. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any


def course_of(identity: Mapping[str, Any]) -> object:
    """Return what shapes a training. One command may run different ones, by its environment."""
    is_seeded = "seeds" in identity.get("details", ())  # otherwise each job begins with other weights
    course = [identity.get(name) for name in ("shapes", "layers", "order", "settings", "details", "script")]
    return [*course, identity.get("weights")] if is_seeded else course
