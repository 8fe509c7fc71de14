"""What the workers of workers/store_user.py must see."""

from __future__ import annotations

from tests.support.daemon import DaemonProcess
from tests.support.e2e.harness import JobHarness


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
