"""With faults, a training has the same result as without."""

import re
import subprocess
import sys

import pytest

from tests.inprocess.differential.recipe import draw
from tests.support.e2e.harness import WORKERS
from tests.support.e2e.inprocess_jobs import IN_PROCESS, ZYGOTE
from tests.support.e2e.torch_version import TORCH
from tests.support.slow import HUNT, SEED, slow

pytestmark = pytest.mark.skipif(TORCH < (2, 7), reason="DDP has no init_sync, and dcp no process for saving")


@pytest.mark.parametrize(
    "seeds", [1, pytest.param(200 if HUNT else 12, marks=[pytest.mark.slow, pytest.mark.timeout(3600)])]
)
def test_random_loops_with_faults_give_the_bits_of_torch_alone(seeds):
    first = SEED + 1  # 2 recovers inside the process, and 3 with new processes
    command = [sys.executable, "-m", "tests.inprocess.differential", f"--seeds={seeds}", f"--first={first}"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.parametrize("seed", [slow(3), slow(4)])
def test_the_same_holds_with_real_launchers(jobs, seed):
    recipe = draw(seed)
    jobs.daemon()
    for side in ("calm", "faults"):
        options, worker = (
            (f"--recovery={recipe.recovery}", *ZYGOTE),
            ("-m", "tests.inprocess.differential.worker", str(seed)),
        )
        node = jobs.launch(side, nproc=recipe.size, restarts=2, options=options, worker=(*worker, side), run_id=side)
        assert node.ends() == 0
    assert "round 2" in node.text()
    for rank in range(recipe.size):
        calm, faults = ((jobs.directory / f"{side}-{rank}.json").read_text() for side in ("calm", "faults"))
        assert calm == faults


def run(jobs, kind):
    """Return the output, and the step with which each round began."""
    jobs.daemon()
    worker = (str(WORKERS / "special_values.py"), kind)
    node = jobs.launch("a", nproc=2, restarts=1, options=(*IN_PROCESS, *ZYGOTE), worker=worker)
    assert node.ends() == 0
    return node.text(), dict(re.findall(r"round (\d) begins with step (\d+)", node.text()))


@pytest.mark.slow
def test_zero_goes_on_from_its_checkpoint_after_one_restart(jobs):
    text, rounds = run(jobs, "zero")
    assert (rounds, text.count("steps of Adam: {10}")) == ({"1": "0", "2": "5"}, 2)


@pytest.mark.slow
def test_a_survivor_saves_with_another_process_again(jobs):
    assert run(jobs, "async_save")[1] == {"1": "0", "2": "7"}
    assert (jobs.directory / "10/.metadata").exists()
