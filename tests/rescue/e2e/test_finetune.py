"""examples/frameworks/finetune.py on two nodes, with a model from the Hugging Face hub: `.ci/run finetune`."""

import filecmp
import json
import random
import time

import pytest

from tests.support.e2e.common import REPEATED_MAX, workers
from tests.support.slow import SEED

SCRIPT = "examples/frameworks/finetune.py"
KILLS, STEPS, SAVE_STEPS = 10, 100, 4


def start(jobs, name, restarts, *options):
    worker = (SCRIPT, f"--output={jobs.directory / name}", f"--steps={STEPS}", f"--save-steps={SAVE_STEPS}")
    env = {"PET_START_METHOD": "zygote", "OMP_NUM_THREADS": "1"}
    return [
        jobs.launch(
            node, "2", run_id=name, restarts=restarts, options=(f"--node-rank={rank}", *options), worker=worker, env=env
        )
        for rank, node in enumerate("ab")
    ]


def kill_a_worker(jobs, nodes, number, chance):
    """Kill a worker of this round, at a random moment soon after one of its first steps. Each fourth step saves."""
    wanted = chance.choice((2, 3, 4, 5))
    nodes[0].prints(rf"^round {number}: ")
    jobs.until(lambda: nodes[0].text().rpartition(f"] round {number}: ")[2].count("{'loss'") >= wanted, "steps")
    (victim,) = workers(jobs, chance.choice("ab"), SCRIPT)
    time.sleep(chance.uniform(0, 0.1))  # the moment of the fault
    victim.kill()


@pytest.mark.slow
@pytest.mark.timeout(1200)
def test_ten_kills_do_not_change_the_weights(jobs, monkeypatch):
    monkeypatch.setattr("tests.support.e2e.harness.LIMIT_S", 600.0)  # for a download and a whole training
    calm, killed = jobs.directory / "calm", jobs.directory / "killed"
    jobs.daemon()
    assert [node.ends() for node in start(jobs, "calm", 0)] == [0, 0]
    history = json.loads((calm / f"checkpoint-{STEPS}/trainer_state.json").read_text())["log_history"]
    losses = [entry["loss"] for entry in history]
    assert sum(losses[-20:]) < 0.9 * sum(losses[:20]), "the model learns"

    chance = random.Random(SEED)
    nodes = start(jobs, "killed", KILLS, "--rescue")
    for number in range(1, KILLS + 1):
        kill_a_worker(jobs, nodes, number, chance)
    assert [node.ends() for node in nodes] == [0, 0]
    assert nodes[0].printed(f"restart {KILLS}/{KILLS}")
    assert nodes[0].text().count("{'loss'") <= STEPS + KILLS * REPEATED_MAX
    assert {it.name for it in killed.iterdir()} == {it.name for it in calm.iterdir()}
    assert filecmp.cmp(calm / "model.safetensors", killed / "model.safetensors", shallow=False)
