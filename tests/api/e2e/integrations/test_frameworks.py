"""The examples of docs/frameworks train on two nodes, with the real packages. A worker is killed on the way."""

from __future__ import annotations

import importlib.util
import re

import pytest

from tests.support.e2e.common import workers
from tests.support.e2e.harness import JobHarness

STEPS = 40


@pytest.mark.slow
@pytest.mark.parametrize(
    ("framework", "package"),
    [
        ("fsdp2", "torch"),
        ("accelerate", "accelerate"),
    ],
)
def test_a_framework_resumes_after_a_worker_was_killed(jobs: JobHarness, framework: str, package: str) -> None:
    if importlib.util.find_spec(package) is None:
        pytest.skip(f"{package} is not installed")
    script, checkpoints = f"examples/frameworks/train_{framework}.py", jobs.directory / "checkpoints"
    # Long enough that the worker is killed between the first checkpoint and the last step.
    worker = (script, f"--checkpoints={checkpoints}", f"--steps={STEPS}", "--step-delay=0.1")
    jobs.daemon()
    offline = {"HF_HUB_OFFLINE": "1", "PET_START_METHOD": "zygote", "OMP_NUM_THREADS": "1"}
    nodes = [
        jobs.launch(name, "2", restarts=1, options=(f"--node-rank={rank}",), worker=worker, env=offline)
        for rank, name in enumerate("ab")
    ]
    nodes[0].prints("round 1")
    jobs.until(lambda: any(node.progress.step >= 10 for node in jobs.job().nodes), "the first checkpoint is complete")
    (victim,) = workers(jobs, "b", script)
    victim.kill()
    assert [node.ends() for node in nodes] == [0, 0]
    for rank, node in enumerate(nodes):
        begins = [int(step) for step in re.findall(rf"rank {rank} of 2 begins after step (\d+)$", node.text(), re.M)]
        assert len(begins) == 2
        assert begins[0] == 0
        assert begins[1] >= 5
        assert f"rank {rank} has made {STEPS} steps" in node.text()
