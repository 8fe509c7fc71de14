"""How much `make test`, `make test-deep` and `make test-all` run."""

from __future__ import annotations

import os
from collections.abc import Iterable
from typing import Any

import pytest

HUNT = int(os.environ.get("HUNT", "0"))  # `make test-all`: the number of histories that each random test tries
SEED = int(os.environ.get("SEED") or 1)  # `make test-all` sets a new one


def deep(*values: object) -> Any:
    """Return a case that `make test-deep` runs, and `make test` does not."""
    return pytest.param(*values, marks=pytest.mark.deep)


def slow(*values: object) -> Any:
    """Return a case that the faster cases of the same test mostly cover."""
    return pytest.param(*values, marks=pytest.mark.slow)


def mostly_slow(cases: Iterable[object], every: int = 3) -> list[Any]:
    """Return many similar cases, of which CI runs the first one and each `every`th one after it."""
    return [slow(it) if at % every else it for at, it in enumerate(cases)]
