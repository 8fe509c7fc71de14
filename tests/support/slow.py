"""How many cases CI and `.ci/run hunt` run."""

from __future__ import annotations

import os
import random
from collections.abc import Iterable
from typing import Any, TypeVar

import pytest

T = TypeVar("T")

HUNT = int(os.environ.get("HUNT", "0"))  # `.ci/run hunt`: the number of histories that each random test tries
SEED = int(os.environ.get("SEED") or 1)  # `.ci/run hunt` sets a new one


def slow(*values: object) -> Any:
    """Return a case that the faster cases of the same test mostly cover."""
    return pytest.param(*values, marks=pytest.mark.slow)


def mostly_slow(cases: Iterable[object], every: int = 3) -> list[Any]:
    """Return many similar cases, of which CI runs the first one and each `every`th one after it."""
    return [slow(it) if at % every else it for at, it in enumerate(cases)]


def sample(cases: Iterable[T], count: int) -> list[T]:
    """Return `count` cases of a sweep, which SEED chooses. `.ci/run hunt` gets all of them."""
    whole = list(cases)
    return whole if HUNT else random.Random(SEED).sample(whole, min(count, len(whole)))
