"""Nodes whose scripts, versions or variables differ are named, and not refused (Nodes differ)."""

from __future__ import annotations

import pytest

from rendezvousd.common.vitals import RankSpeed, Vitals
from rendezvousd.core.diagnosis import alerts
from rendezvousd.core.status.oddities import oddities
from tests.support.job_sim import JobSim
from tests.support.work import work_with

pytestmark = pytest.mark.smoke

USUAL = {"script": "train.py 1111", "torch": "2.9.0"}


def join(sim, name, description=None, **changes):
    (node,) = sim.start(name)
    node.description = frozenset((USUAL | changes if description is None else description).items())
    sim.exchange(2)
    return node


def texts(sim):
    return [it.text for it in alerts.standing(sim.job)]


def test_nodes_differ_in_one_alert_that_names_the_minority():
    sim = JobSim("5")
    odd = join(sim, "a", torch="2.8.0", NCCL_ALGO="Ring")
    for name in "bcd":
        join(sim, name)
    other = join(sim, "e", {"torch": "2.9.0"})
    assert texts(sim) == [
        "nodes differ from b, c, d: a has torch 2.8.0 (not 2.9.0), NCCL_ALGO Ring (not none); "
        "e has script none (not train.py 1111)"
    ]
    assert (sim.roster(), set(oddities(sim.job))) == (list("abcde"), {odd.uid, other.uid})


def test_a_rank_that_stays_slow_makes_its_node_odd():
    sim = JobSim("3")
    nodes = sim.run("a", "b", "c")
    for window in (1, 2):
        assert oddities(sim.job) == {}
        for rank, node in enumerate(nodes):
            speed = RankSpeed(rank=rank, window=window, own=0.9 if rank == 1 else 0.3)
            node.work = work_with(vitals=Vitals(speeds=(speed,)))
        sim.exchange(1)
    assert oddities(sim.job) == {nodes[1].uid: "rank 1 is slow"}


def test_equal_nodes_and_those_without_a_description_get_no_alert():
    sim = JobSim("3")
    join(sim, "old", {})
    join(sim, "b")
    join(sim, "c")
    assert (len(sim.roster()), sim.job.diagnosis.alerts) == (3, ())


def test_the_alert_is_not_repeated_and_ends_with_the_difference():
    sim = JobSim("2")
    join(sim, "a")
    odd = join(sim, "b", script="train.py 2222")
    odd.description = frozenset()  # only reports with an offer have one
    sim.restart()
    sim.exchange()
    assert (sim.round.number, len(sim.job.diagnosis.alerts), len(texts(sim))) == (2, 1, 1)
    odd.description = frozenset(USUAL.items())
    sim.restart()
    sim.exchange()
    assert (sim.round.number, texts(sim), oddities(sim.job)) == (3, [], {})
