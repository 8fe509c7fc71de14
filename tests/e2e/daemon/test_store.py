"""`rdzv.Store` in the workers of a real job."""

from __future__ import annotations

import pytest

from tests.e2e.harness import JobHarness
from tests.e2e.store_users import check_store_users

USER = ("--start-method=zygote", "-m", "tests.e2e.workers.store_user")


@pytest.mark.slow  # test_security.py runs these workers on one node
def test_workers_synchronise_through_the_store_and_its_job_data_outlives_the_round(jobs: JobHarness) -> None:
    served = jobs.daemon()
    nodes = [jobs.launch(name, "2", restarts=1, worker=USER) for name in ("a", "b")]
    assert [node.ends() for node in nodes] == [0, 0]
    check_store_users(jobs, served)
