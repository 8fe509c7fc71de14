"""The progress of a whole job reaches Kubeflow Trainer."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.e2e.harness import JobHarness
from tests.support.train_job_server import train_job_server

pytestmark = pytest.mark.torch(False)

SCRIPT = """
import os, time, rdzv
rdzv.progress(step=10, total=20, loss=0.25)
while not os.path.exists(os.environ["HARNESS_DIR"] + "/orders/finish"):
    time.sleep(0.03)
rdzv.progress(step=20, total=20)
"""
REFUSED = "Kubeflow Trainer does not get the progress of this job"


@pytest.mark.parametrize("reply", [200])
def test_the_progress_of_a_job_is_shown_in_its_train_job(jobs: JobHarness, tmp_path: Path, reply: int) -> None:
    (jobs.directory / "steps.py").write_text(SCRIPT)
    with train_job_server(tmp_path) as server:
        server.reply = reply
        node = jobs.run("a", "--nproc-per-node=2", str(jobs.directory / "steps.py"), env=server.environment)
        jobs.until(lambda: server.received or node.printed(REFUSED), "a report reaches the server")
        jobs.order("finish")
        assert node.ends() == 0
    (_, first), *_, (_, last) = server.received
    assert (first["progressPercentage"], last["progressPercentage"]) == (50, 100)
    assert first["metrics"] == [{"name": "step", "value": "10"}, {"name": "loss", "value": "0.25"}]
    assert {"name": "step", "value": "20"} in last["metrics"]
    assert not node.printed(REFUSED)
