"""How much `make test` and `make test-all` run."""

from __future__ import annotations

import os
from typing import Any

import pytest

HUNT = int(os.environ.get("HUNT", "0"))  # `make test-all`: the number of histories that each random test tries
SEED = int(os.environ.get("SEED") or 1)  # `make test-all` sets a new one


def slow(*values: object) -> Any:
    """Return a case that the faster cases of the same test mostly cover."""
    return pytest.param(*values, marks=pytest.mark.slow)
