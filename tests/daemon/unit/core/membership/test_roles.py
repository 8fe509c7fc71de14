"""Roles that run different commands keep their places (Roles)."""

from __future__ import annotations

import pytest

from tests.daemon.unit.core.stories import Unchecked, take_over
from tests.support.job_sim import JobSim

pytestmark = pytest.mark.smoke

LEARNER = {"role": "learner", "entry": "learn"}
ACTOR = {"role": "actor", "entry": "act"}


def running(nnodes, learners="l", actors="a", **more):
    sim = JobSim(nnodes, **more)
    return sim, sim.join(*learners, **LEARNER), sim.run(*actors, **ACTOR)


def test_a_new_learner_gets_rank_0_again():
    sim, (learner,), _ = running("3", actors="ab")
    sim.kill(learner)
    sim.exchange()
    sim.join("m", **LEARNER)
    assert sim.roster() == ["m", "a", "b"]


def test_rank_0_stays_with_a_survivor_of_its_role():
    sim, (first, _), _ = running("3", learners="lm")
    sim.kill(first)
    sim.exchange()
    sim.join("n", **LEARNER)
    assert sim.roster() == ["m", "n", "a"]


@pytest.mark.parametrize("leader", ["the same", "a new one", "one without memory"])
@pytest.mark.parametrize("nnodes", ["2", "1:2"])
def test_no_round_forms_without_the_only_learner(nnodes, leader):
    sim, (learner,), (actor,) = running(nnodes, checker=None if leader == "the same" else Unchecked())
    if leader == "a new one":
        take_over(sim)
    elif leader == "one without memory":
        sim.job_or_none = None
    sim.report(actor)
    sim.report(learner)
    sim.join("spare", **ACTOR)
    sim.kill(learner)
    sim.exchange()
    sim.wait(100)
    assert "missing: role learner (0 of 1)" in sim.explanation
    sim.join("m", **LEARNER)
    assert sim.roster() == ["m", "a"]


def test_an_elastic_job_shrinks_and_keeps_the_place_for_its_role():
    sim, (_, second), _ = running("2:4", learners="lm", actors="ab")
    sim.join("spare", **ACTOR)
    sim.kill(second)
    sim.exchange()
    sim.wait(100)
    sim.exchange()
    assert (sim.round.number, sim.roster()) == (2, ["l", "b", "a"])
    sim.join("n", **LEARNER)
    sim.wait_for_wake()
    sim.exchange()
    assert sim.roster() == ["l", "n", "a", "b"]


def test_a_fixed_size_waits_for_the_role_that_has_lost_a_node():
    sim, (_, second), _ = running("3", learners="lm")
    sim.join("spare", **ACTOR)
    sim.kill(second)
    sim.exchange()
    assert sim.explanation.startswith("2 of 3 nodes joined, 600 s left; missing: role learner (1 of 2)")


def test_a_smaller_multiple_leaves_out_no_role():
    sim = JobSim("2:4", node_multiple=2)
    first, *_ = sim.join(*"abc", **ACTOR)
    sim.run("l", **LEARNER)
    sim.kill(first)
    sim.exchange()
    assert [seat.role for seat in sim.job.running.seats] == ["actor", "learner"]


def test_roles_with_one_command_are_only_labels():
    sim = JobSim("2")
    (first,) = sim.join("a", role="host-a", entry="train")
    sim.run("b", role="host-b", entry="train")
    sim.join("c", role="host-c", entry="train")
    sim.kill(first)
    sim.exchange()
    assert sim.roster() == ["b", "c"]
