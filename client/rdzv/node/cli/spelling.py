"""Find the name that a user probably meant."""

from __future__ import annotations

import difflib
from collections.abc import Iterable

SIMILAR = 0.76  # of two names; below it most suggestions are wrong


def closest(name: str, known: Iterable[str]) -> str:
    """Return the known name that looks like a typing error away; empty: none does."""
    return next(iter(difflib.get_close_matches(name, list(known), n=1, cutoff=SIMILAR)), "")
