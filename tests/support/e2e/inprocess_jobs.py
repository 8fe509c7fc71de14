"""Jobs of workers/survivor.py and workers/sharded.py: how to start them, and what their workers have written."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

import pytest

from tests.support.e2e.harness import WORKERS, JobHarness
from tests.support.e2e.torch_version import TORCH

SURVIVOR = (str(WORKERS / "survivor.py"),)
SHARDED = (
    "--preload=torch._dynamo,torch.distributed.fsdp,torch.distributed.checkpoint.state_dict",
    "-m",
    "tests.support.e2e.workers.sharded",
)
IN_PROCESS = ("--recovery=inprocess",)
ZYGOTE = ("--start-method=zygote", "--preload=torch._dynamo")  # DDP and optimizers import it
needs_fsdp2 = pytest.mark.skipif(TORCH < (2, 9), reason="older versions of FSDP2 do not train on CPUs")
needs_reconfigure = pytest.mark.skipif(TORCH < (2, 14), reason="older versions cannot reconfigure a process group")
KEEP = {"KEEP": "1"}
AGAIN = {"AGAIN": "1"}


def read(jobs: JobHarness, name: str, last: int = 0) -> list[dict[str, Any]]:
    """Return what the workers have written to this file. `last`: only this number of lines at its end."""
    file = jobs.directory / name
    text = file.read_text() if file.exists() else ""
    return [json.loads(line) for line in text.rpartition("\n")[0].splitlines()[-last:]]


def pids(jobs: JobHarness, size: int, after: int = 0) -> dict[int, int]:
    """Wait until all ranks of a round later than `after` have made two steps in it. Return their pids by rank."""

    def formed() -> dict[int, int] | None:
        steps = [it for it in read(jobs, "steps", last=200) if it["round"] > after and it["size"] == size]
        last = max((it["round"] for it in steps), default=0)
        found = [(it["rank"], it["pid"]) for it in steps if it["round"] == last]
        return dict(found) if len(set(found)) == size and len(found) >= 2 * size else None

    return jobs.until(formed, f"a round of {size} after round {after}")


def last_round(jobs: JobHarness) -> int:
    return max(int(it["round"]) for it in read(jobs, "rounds"))


def losses(jobs: JobHarness, name: str = "steps") -> dict[tuple[int, int], float]:
    """Return the loss of each step and rank. A step that was repeated must have the same one."""
    found: dict[tuple[int, int], float] = {}
    for it in read(jobs, name):
        assert found.setdefault((it["step"], it["rank"]), it["loss"]) == it["loss"]
    return found


def run_undisturbed(jobs: JobHarness, size: int, worker: Sequence[str], last: int, env: Mapping[str, str]) -> None:
    """Run the same training up to this step without a fault."""
    (jobs.directory / "ends").unlink(missing_ok=True)
    worker, run_id = (*worker, str(last)), f"calm-{last}"
    jobs.launch("calm", nproc=size, options=(*IN_PROCESS, *ZYGOTE), worker=worker, run_id=run_id, env=env)

    def has_made(step: int) -> bool:
        return any(it["step"] >= step for it in read(jobs, "steps", last=1))

    for step in range(500, last, 500):  # a long run takes more time than one wait may
        jobs.until(partial(has_made, step), f"the undisturbed job has made step {step}")
    jobs.until(lambda: len(read(jobs, "ends")) == size, f"the undisturbed job has ended at step {last}")


def compare_with_undisturbed(jobs: JobHarness, size: int, worker: Sequence[str] = SURVIVOR) -> None:
    """All losses must be equal to those of an undisturbed run, bit by bit."""
    disturbed = losses(jobs)
    (jobs.directory / "steps").unlink()
    run_undisturbed(jobs, size, worker, max(step for step, _ in disturbed), {})
    assert disturbed.items() <= losses(jobs).items()  # a killed worker may not have written its last step
    print(f"{len(disturbed)} losses are equal to those of an undisturbed run")


def compare_with_second_training(jobs: JobHarness, size: int, last: int) -> None:
    """Do the same for workers with AGAIN, which saves the imports of another job."""
    jobs.until(lambda: len(read(jobs, "again-ends")) == size, "the second training has ended")
    disturbed = losses(jobs)
    assert {(last, rank) for rank in range(size)} <= disturbed.keys()
    assert len(read(jobs, "again-rounds")) == size, "the second training was disturbed too"
    assert disturbed.items() <= losses(jobs, "again-steps").items()


def block(jobs: JobHarness, rank: int, call: str) -> None:
    """Make a worker block in one of the calls of survivor.py. Return when it has taken the order."""
    jobs.order(f"rank-{rank}", call)
    jobs.until(lambda: not (jobs.directory / "orders" / f"rank-{rank}").exists(), f"rank {rank} is in {call}")


def stuck(jobs: JobHarness) -> list[int]:
    """Return the local ranks of workers that gloo did not let out of a collective, so that they ended themselves."""
    text = "".join(node.text() for node in jobs.launchers)
    return [int(rank) for rank in re.findall(r":(\d)\] rdzv: this process is killed", text)]
