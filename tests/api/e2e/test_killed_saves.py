"""The real frameworks resume from rdzv.latest_checkpoint() after kills at random moments of their saves."""

import importlib.util
import sys
import tempfile

import pytest

from tests.support.slow import SEED, slow

PACKAGES = {
    "dcp": "torch",
    "transformers": "transformers",
    "transformers_fsdp": "transformers",
    "transformers_deepspeed": "deepspeed",
    "lightning": "pytorch_lightning",
    "accelerate": "accelerate",
    "deepspeed": "deepspeed",
    "deepspeed_zero3": "deepspeed",
    "timm": "timm torchvision",
    "torchtitan": "torchtitan triton",
}


@pytest.mark.smoke
@pytest.mark.parametrize(("framework", "kills"), [("dcp", 4), *(slow(name, 30) for name in PACKAGES)])
def test_no_finished_save_is_lost_and_no_torn_one_is_loaded(jobs, framework, kills):
    if not all(map(importlib.util.find_spec, PACKAGES[framework].split())):
        pytest.skip(f"{framework} is not installed")
    # Lightning moves a temporary file into place. Between two file systems, as on a cluster, that is a copy.
    with tempfile.TemporaryDirectory(dir="/dev/shm") as other, tempfile.TemporaryDirectory() as directory:
        command = (
            sys.executable,
            "-m",
            "tests.support.e2e.workers.killed_saves",
            framework,
            directory,
            str(kills),
            str(SEED),
        )
        killer = jobs.start("killer", *command, env={"TMPDIR": other, "OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1"})
        assert killer.process.wait() == 0
    assert ("resumed" if framework == "timm" else "skipping the incomplete checkpoint") in killer.text()  # timm renames
