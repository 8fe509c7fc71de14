"""The invariants hold in jobs with node multiples, segments and health checks, while nodes fail, fall ill and return.

These jobs are larger than those of test_invariants.py, and their faults are simpler. HUNT=5000 tries more seeds.
"""

import random

import pytest
from msgspec.structs import replace

from rendezvousd.common.model import Finding, Grow, Health, WorkerGroupPhase
from rendezvousd.core.failures import health
from rendezvousd.core.machine import wakes_at
from rendezvousd.core.membership import counts, member_ends, seating, segments, shape
from rendezvousd.core.scaling import growth
from tests.support.invariants import _largest
from tests.support.job_sim import JobSim, failure
from tests.support.mutations import mutated
from tests.support.slow import HUNT, SEED

SHAPES = [(1, 0, "2:5"), (2, 0, "2:6"), (3, 0, "3:9"), (1, 2, "2:8"), (1, 3, "3:9"), (4, 2, "4:8"), (2, 3, "6:12")]
JOIN_S = 1e6
FIT = Health()


def history(seed):
    rng = random.Random(seed)
    multiple, size, nnodes = SHAPES[seed % len(SHAPES)]
    limits = {"max_restarts": 99, "short_rounds_max": 99, "join_s": JOIN_S}
    sim = JobSim(nnodes, node_multiple=multiple, segment_size=size, grow=rng.choice([Grow.NOW, Grow.QUIET]), **limits)

    def arrive():
        (node,) = sim.join(f"n{len(sim.nodes)}", topology=rng.choice("AABBC"))
        node.health = FIT

    for _ in range(rng.randint(1, 12)):
        arrive()
    for _ in range(15):
        nodes = list(sim.connected())
        node, what = rng.choice(nodes), rng.choice(["arrives", "dies", "fails", "falls ill", "heals", "waits"])
        runs = node.worker_group is not None and node.worker_group.phase is WorkerGroupPhase.RUNNING
        if what == "arrives" or len(nodes) == 1:
            arrive()
        elif what == "dies":
            sim.kill(node)
        elif what == "heals":
            node.health = FIT
        elif what != "waits" and runs:
            is_first = sim.job.running is not None and sim.job.running.uid == node.worker_group.round_uid
            node.health = replace(node.health, is_checking=True)
            node.fail(sim.now, failure(node.worker_group.assignment.first_rank))
            sim.exchange(2)
            assert sim.job.cause_open or not is_first, "the root cause waits for the health check"
            node.health = FIT
        if what == "falls ill":
            node.health = Health(findings=(Finding(rng.choice(["gpu", "gpu", "command"]), "ill"),))
        sim.exchange(rng.choice([1, 4]))
        sim.wait(rng.choice([0, 4, 40]))
    return sim


def check(seed):
    sim = history(seed)
    sim.exchange()
    ends_at = sim.now + JOIN_S / 2  # the verdict on a host that stays unfit is renewed each day
    while (at := wakes_at(sim.job)) is not None and at < ends_at:
        sim.wait_for_wake()
        sim.exchange()
    fit = [node for node in sim.connected() if not sim.checker._is_unfit(node.uid)]
    could = min(_largest(sim.spec, fit), sim.spec.max_nodes)
    assert len(sim.roster()) >= (could if could >= sim.spec.min_nodes else 0), f"Liveness: {sim.explanation}"


def test_any_history_keeps_the_shape_and_seats_only_fit_nodes():
    for seed in range(SEED, SEED + (HUNT or len(SHAPES))):
        print("seed", seed)
        check(seed)


MUTATIONS = {
    "any number of nodes": (shape.seatable, "fit(job, able)", "able"),
    "rests of segments count": (shape.seatable, "job.domains.able < able", "False"),
    "segments mix domains": (seating._trainers, "if job.spec.segment_size:", "if False:"),
    "a round breaks for a rest": (growth.joining, "job.spec.unit == 1 or", "True or"),
    "newcomers fill gaps before members": (segments.arrange, "if id(it) in given_up", "if id(it) in ()"),
    "an unfit node gets a seat": (counts._derive, "if node.health is not None or node.unfit:", "if False:"),
    "no check is distrusted": (health.distrust, "if checks == job.distrusted:", "if True:"),
    "the cause waits for no check": (member_ends.awaits_check, "node.health.is_checking", "False"),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", MUTATIONS)
def test_a_removed_guard_fails_some_history(name):
    with mutated(*MUTATIONS[name]), pytest.raises((AssertionError, StopIteration, RuntimeError)):
        all(check(seed) is None for seed in range(1, 500))
