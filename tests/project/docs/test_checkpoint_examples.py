"""The scripts of docs/frameworks/checkpoints.md resume, and restore what that page says."""

from __future__ import annotations

import importlib.util
import re
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.support.e2e.harness import RDZVRUN, JobHarness, LauncherProcess
from tests.support.paths import ROOT
from tests.support.slow import slow

INTERRUPTED = Path(__file__).with_name("interrupted.py")
# An epoch has 40 steps. So the checkpoint is inside an epoch, and the repeated steps reach into the next one.
SAVED_STEP, FATAL_STEP, LAST_STEP = 50, 95, 200
NEVER = 0
PACKAGES = {"loop": "torch", "with_trainer": "transformers", "with_lightning": "pytorch_lightning"}
RESTORES_RANDOM_STATE = {"with_trainer"}


class Update(NamedTuple):
    weights: str
    random: str


def start(jobs: JobHarness, name: str, example: str, fatal_step: int, *options: str) -> LauncherProcess:
    if importlib.util.find_spec(PACKAGES[example]) is None:
        pytest.skip(f"{PACKAGES[example]} is not installed")
    jobs.real_torch = True
    command = (*options, str(INTERRUPTED), str(fatal_step), str(ROOT / f"examples/checkpoints/{example}.py"))
    env = {"PET_START_METHOD": "zygote", "PET_NODE_NAME": name, "HF_HUB_OFFLINE": "1", "OMP_NUM_THREADS": "1"}
    return jobs.start(name, str(RDZVRUN), *command, env=env, directory=jobs.directory)


def updates(console: str, round_: int) -> dict[int, Update]:
    """Return the updates of a round by their step."""
    lines = re.findall(rf"round {round_} step (\d+) weights (\w+) random (\S+)", console)
    return {int(step): Update(weights, random) for step, weights, random in lines}


@pytest.mark.parametrize("nodes", [1, slow(2)])
@pytest.mark.parametrize("example", PACKAGES)
def test_the_steps_after_the_checkpoint_are_repeated_with_the_same_weights(
    jobs: JobHarness, example: str, nodes: int
) -> None:
    size = (f"--nnodes={nodes}", f"--nproc-per-node={2 // nodes}", "--max-restarts=1")
    place = (f"--rdzv-endpoint={jobs.daemon().endpoint}", "--rdzv-id=myjob")
    launchers = [start(jobs, f"node-{number}", example, FATAL_STEP, *size, *place) for number in range(nodes)]
    assert [launcher.ends() for launcher in launchers] == [0] * nodes
    console = "".join(launcher.text() for launcher in launchers)
    before, after = updates(console, 1), updates(console, 2)
    assert list(after) == list(range(SAVED_STEP + 1, LAST_STEP + 1))
    repeated = range(SAVED_STEP + 1, FATAL_STEP)
    assert [step for step in repeated if after[step].weights != before[step].weights] == []
    same_random = {after[step].random == before[step].random for step in repeated}
    assert same_random == {example in RESTORES_RANDOM_STATE}


@pytest.mark.parametrize("example", ["loop", slow("with_trainer"), slow("with_lightning")])
def test_a_planned_stop_repeats_no_step(jobs: JobHarness, example: str) -> None:
    first = start(jobs, "first", example, NEVER, "--nproc-per-node=2", "--drain-grace=60")
    jobs.until(lambda: 10 in updates(first.text(), 1), "all workers have called should_stop()")
    first.process.terminate()
    assert first.ends() == 93
    second = start(jobs, "second", example, NEVER, "--nproc-per-node=2")
    assert second.ends() == 0
    assert [*updates(first.text(), 1), *updates(second.text(), 1)] == list(range(1, LAST_STEP + 1))
