"""The seeds of this run. They change every day, and are the same for all processes on one day, so that a change of the
code can be compared. FIRST_SEED=7 chooses others. `make sim` uses new seeds each time."""

from __future__ import annotations

import datetime
import os

import pytest

SEEDS = int(os.environ.get("SEEDS", "400"))
TODAY = datetime.datetime.now(datetime.timezone.utc).date().toordinal() * 2000
# It is set in the environment because the run has several processes, and midnight may pass between their starts.
FIRST_SEED = int(os.environ.setdefault("FIRST_SEED", str(TODAY)))


def pytest_report_header(config: pytest.Config) -> str:
    return f"simulation: {SEEDS} seeds, from {FIRST_SEED} on (again: FIRST_SEED={FIRST_SEED})"
