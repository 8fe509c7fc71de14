"""Tests that need a GPU: CUDA in forked workers, NCCL, and which processes must not have used the device. They are
skipped without one."""

from __future__ import annotations

import json
import os
import signal
from contextlib import suppress
from pathlib import Path

import pytest

from rdzv.node.cli.devices import count_devices
from tests.support.e2e.harness import STAND_IN, WORKERS, JobHarness

GPUS = count_devices("gpu", os.environ)
pytestmark = pytest.mark.skipif(GPUS == 0, reason="no GPU here")

TRAINING = (*STAND_IN, "--cuda")
EVERY_GPU = ("--start-method=zygote", "--nproc-per-node=gpu")
FELL_BACK = "workers start more slowly"  # the launcher prints this when its workers are not forked


def devices(pid: int) -> set[str]:
    """Return the NVIDIA files that a process has open or mapped."""
    found = set()
    for descriptor in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(OSError):
            found.add(os.readlink(descriptor))
    with suppress(OSError):
        found.update(line.split()[-1] for line in Path(f"/proc/{pid}/maps").read_text().splitlines())
    return {path for path in found if path.startswith("/dev/nvidia")}


def zygotes(jobs: JobHarness) -> list[int]:
    return [process.pid for process in jobs.alive(what="zygote.py")]


def test_forked_workers_train_on_every_gpu_and_again_after_a_kill(jobs: JobHarness) -> None:
    jobs.daemon()
    node = jobs.launch("a", restarts=1, options=EVERY_GPU, worker=TRAINING)
    first = jobs.world(GPUS)
    jobs.order("rank-0", "signal 9")
    jobs.goes_on(jobs.world(GPUS, after=first))
    [zygote] = zygotes(jobs)
    assert [devices(zygote), node.printed(FELL_BACK)] == [set(), None]
    jobs.order("finish")
    assert node.ends() == 0


def test_workers_of_a_replaced_zygote_train_on_every_gpu(jobs: JobHarness) -> None:
    jobs.daemon()
    node = jobs.launch("a", restarts=1, options=EVERY_GPU, worker=TRAINING)
    first = jobs.world(GPUS)
    [zygote] = zygotes(jobs)
    jobs.until(lambda: len(zygotes(jobs)) == 1 and zygote not in zygotes(jobs), "the heir takes over")
    jobs.order("rank-0", "signal 9")
    jobs.goes_on(jobs.world(GPUS, after=first))
    [heir] = zygotes(jobs)
    assert [devices(heir), node.printed(FELL_BACK)] == [set(), None]


def test_a_preload_that_initialises_cuda_is_refused_by_name(jobs: JobHarness) -> None:
    (jobs.directory / "uses_cuda.py").write_text("import torch\ntorch.zeros(1, device='cuda')\n")
    jobs.daemon()
    node = jobs.launch(
        "a", options=[*EVERY_GPU, "--preload=uses_cuda"], worker=TRAINING, env={"PYTHONPATH": str(jobs.directory)}
    )
    jobs.world(GPUS)
    node.prints("--preload uses_cuda: it initialises CUDA")


def tensors(jobs: JobHarness, round_: int) -> dict[int, dict[str, object]]:
    """Wait until two ranks have reported their tensors in this round. Return the reports by rank, without the round."""

    def reported() -> dict[int, dict[str, object]] | None:
        file = jobs.directory / "tensors"
        lines = file.read_text().splitlines(keepends=True) if file.exists() else []
        found = [json.loads(line) for line in lines if line.endswith("\n")]
        of_round = {it["rank"]: it for it in found if it.pop("round") == round_}
        return of_round if len(of_round) == 2 else None

    return jobs.until(reported, f"two ranks in round {round_}")


@pytest.mark.parametrize(
    "backend",
    [
        "gloo",  # two workers may share a GPU
        pytest.param("nccl", marks=pytest.mark.skipif(GPUS < 2, reason="NCCL needs a GPU for each worker")),
    ],
)
def test_a_survivor_keeps_its_process_its_device_and_its_tensors(jobs: JobHarness, backend: str) -> None:
    jobs.daemon()
    worker = (str(WORKERS / "keeps_tensors.py"), backend, "cuda")
    options = ("--start-method=zygote", "--recovery=inprocess")
    node = jobs.launch("a", nproc=2, restarts=1, options=options, worker=worker)
    before = tensors(jobs, 1)
    pid = before[1]["pid"]
    assert isinstance(pid, int)
    os.kill(pid, signal.SIGKILL)
    after = tensors(jobs, 2)
    assert after[0] == before[0]
    assert after[1]["pid"] != pid
    jobs.order("finish")
    assert node.ends() == 0
