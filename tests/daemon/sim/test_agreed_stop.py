"""All workers stop at the same call of should_stop() (Agreed stop), in any order of memory accesses and messages.

agreed_stop/world.py describes the simulation, and which code in it is real. `.ci/run schedules` runs 100,000
schedules. SCHEDULES=N SEED=N choose others. The seed is printed, and each schedule can be repeated by its number.
"""

from __future__ import annotations

import os
import random

import pytest

from rdzv.api import stopping
from rdzv.node.agent.membership import drains as node
from rdzv.node.launcher.watch.pages import Pages
from rendezvousd.core.scaling import drains as daemon
from tests.daemon.sim.agreed_stop.world import Schedule
from tests.support.mutations import Mutation, mutated
from tests.support.slow import SEED

SCHEDULES = int(os.environ.get("SCHEDULES", "250"))
HUNT = 10_000


def play(seed: int, number: int) -> str:
    """Return what went wrong in this schedule, or an empty text."""
    return Schedule(random.Random(seed * 1_000_003 + number)).play()


def test_all_workers_stop_at_the_same_step_whatever_dies() -> None:
    print(f"SEED={SEED}")
    for number in range(SCHEDULES):
        wrong = play(SEED, number)
        assert not wrong, f"SEED={SEED}, schedule {number}: {wrong}"


MUTATIONS: dict[str, Mutation] = {
    "the launcher does not wait until memory is the same for all": (
        Pages.close_gate,
        "await asyncio.sleep(SETTLE_S)",
        "pass",
    ),
    "a worker may have passed the gate": (
        Pages.close_gate,
        "if all(words[call] < number or words[waits_at] == number for words in live):",
        "if True:",
    ),
    "a margin in place of a gate": (
        Pages.close_gate,
        "number = max((words[call] for words in live), default=0) + 1 + margin",
        "return max((words[call] for words in live), default=0) + 5",
    ),
    "a worker looks at the gate before it says where it is": (
        stopping.should_stop,
        "call = words[_CALL] = words[_CALL] + 1\n    gate = words[_GATE]",
        "gate = words[_GATE]\n    call = words[_CALL] = words[_CALL] + 1",
    ),
    "the first promise counts": (
        daemon.advance,
        "counts.promised < len(round_.seats) - round_.trainers_in(round_.given_up)",
        "not counts.promised",
    ),
    "the smallest promise counts": (daemon.advance, "call = max(", "call = min("),
    "a node whose workers have finished promises nothing": (node.take_part, " and not succeeded", ""),
    "a node that is drained while its round is recovered leaves at once": (
        daemon.drain,
        "job.recovering is not None and grace_s > 0",
        "False",
    ),
    "workers that went on stop later than the others": (node.take_part, "wanted.call < promised", "False"),
}


# Schedules that find the rare ones; when the code has changed, a later one may.
RARE = {"workers that went on stop later than the others": 429}


@pytest.mark.slow
@pytest.mark.parametrize("name", MUTATIONS)
def test_each_rule_is_needed(name: str) -> None:
    with mutated(*MUTATIONS[name]):
        assert any(play(7, number) for number in range(RARE.get(name, 0), HUNT))
