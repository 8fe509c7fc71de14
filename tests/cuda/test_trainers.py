"""Real trainings on `cuda` and NCCL: a kill changes no bit, and a step seldom waits for the GPU."""

import re

import pytest

from tests.cuda.trainer_jobs import MORE_WAITS_MAX, train
from tests.support.slow import slow


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    "training",
    ["loop layers=20", "fsdp2", *map(slow, ["ddp", "ddp layers=20", "zero2", "zero3", "lightning", "sharded-loop"])],
)
def test_a_kill_changes_no_bit_and_a_step_has_at_most_two_more_waits(jobs, stand_ins, training):
    host = stand_ins()
    wanted, _, own_waits = train(jobs, host, *training.split(), rescue=False)
    digests, step, waits = train(jobs, host, *training.split(), "kill", rescue=True)
    print(f"{training}: {waits} waits, and {own_waits} without --rescue")
    assert digests == wanted
    assert step in (5, 6)  # 6 of 12 were finished
    assert waits <= own_waits + MORE_WAITS_MAX


@pytest.mark.parametrize("refuses_pins", [False, True])
def test_a_shard_is_copied_in_chunks_and_a_refused_pin_costs_only_speed(jobs, stand_ins, refuses_pins):
    (host := stand_ins()).set(refuses_pins=refuses_pins)
    node = jobs.run("a", "-m", "tests.cuda.workers.copies", env=host.env)
    assert node.ends() == 0
    queued = int(re.search(r"is copied, with at most (\d+) % of it queued", node.text())[1])
    assert node.text().count("refuses to pin") == refuses_pins
    assert queued == 0 if refuses_pins else 0 < queued <= 4


def test_our_waits_for_the_gpu_are_not_billed_to_the_budget(jobs, stand_ins):
    node = jobs.run("a", "-m", "tests.cuda.workers.billed", env=stand_ins().env)
    assert node.ends() == 0
    billed = dict(re.findall(r"(\w+) is billed for (\d+) waits", node.text()))
    assert billed == {"script": "1", "list": "0", "pinned": "0", "exchange": "0"}
