"""The fixture of the tests that run whole jobs."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.harness import JobHarness
from tests.slow import HUNT


@pytest.fixture
def jobs(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[JobHarness]:
    """Yield a harness. Afterwards all its processes are ended, and their output is printed if the test fails."""
    with JobHarness(tmp_path) as jobs:
        if (mark := request.node.get_closest_marker("torch")) and not HUNT:
            jobs.real_torch = mark.args[0]
        yield jobs
    assert not (tmp_path / "needs-torch").exists(), "a process imported torch: add @pytest.mark.torch(True)"
