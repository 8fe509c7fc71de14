"""`rdzv.Store` in the workers of a real job."""

from __future__ import annotations

import pytest

from tests.daemon import DaemonProcess
from tests.e2e.harness import JobHarness

USER = ("--start-method=zygote", "-m", "tests.e2e.workers.store_user")


@pytest.mark.slow  # test_security.py runs these workers on one node
def test_workers_synchronise_through_the_store_and_its_job_data_outlives_the_round(jobs: JobHarness) -> None:
    served = jobs.daemon()
    nodes = [jobs.launch(name, "2", restarts=1, worker=USER) for name in ("a", "b")]
    assert [node.ends() for node in nodes] == [0, 0]
    check_store_users(jobs, served)


def check_store_users(jobs: JobHarness, served: DaemonProcess) -> None:
    """Check what the two workers of store_user.py have seen in their two rounds."""
    for restart in (0, 1):
        met = jobs.progress(event="met", restart=restart)
        assert sorted((e["rank"], e["total"], e["own"], e["fresh"]) for e in met) == [(0, 3, 1, True), (1, 3, 2, True)]
    kept = jobs.progress(event="kept")
    assert [(e["restart"], e["position"], e["starts"]) for e in kept] == [(1, "17", 4)] * 2
    (cut_short,) = jobs.progress(event="cut short")
    assert "round" in cut_short["text"]
    assert " error " not in served.text()
