"""Fixtures of the tests with a CUDA build of torch."""

import glob
import importlib.metadata
import os
from pathlib import Path

import pytest

from tests.cuda.host import Host

WORKERS = Path(__file__).with_name("workers")
REAL_GPUS = len(glob.glob("/dev/nvidia[0-9]*"))
# Whether "nccl" is the rewritten backend. torch 2.14 has both, and 2.16 only this one.
_TORCH = tuple(map(int, importlib.metadata.version("torch").split(".")[:2]))
IS_NCCL2 = _TORCH >= (2, 15) or os.environ.get("TORCH_DIST_USE_NCCL2") == "1"


@pytest.fixture(autouse=True)
def _needs_cuda_build():
    if not any(name.startswith("nvidia-nccl") for name in importlib.metadata.requires("torch")):
        pytest.fail("needs a CUDA build of torch: .ci/run cuda")


@pytest.fixture
def stand_ins(tmp_path):
    """Return a function that makes a host with stand-in GPUs: `jobs.launch("a", env=stand_ins("a").env)`."""
    return lambda name="a", gpus=8: Host(tmp_path, name, gpus=gpus, cuda=True)


@pytest.fixture(params=["stand-in GPUs", *(["real GPUs"] if REAL_GPUS else [])])
def gpus(request, stand_ins):
    """For tests without an injected fault. Return a function that gives the environment of a node with this many GPUs:
    `jobs.launch("a", nproc=2, env=gpus("a", 2))`. The nodes of a test share out the real GPUs of this machine."""
    free = list(range(REAL_GPUS))

    def real(_, count):
        if count > len(free):
            pytest.skip(f"needs more than {REAL_GPUS} GPUs")
        return {"CUDA_VISIBLE_DEVICES": ",".join(str(free.pop(0)) for _ in range(count))}

    return real if request.param == "real GPUs" else lambda name, count: stand_ins(name, count).env
