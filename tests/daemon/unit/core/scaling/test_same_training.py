"""In which rounds the workers follow unchanged trainers (Same training)."""

from __future__ import annotations

from functools import partial

import pytest

from rendezvousd.common.explanations import About
from rendezvousd.common.model import Grow
from rendezvousd.core.errors import BadRequest
from rendezvousd.core.events import OptionsChanged, RestartRequested
from rendezvousd.core.scaling.same_training import check_training
from rendezvousd.core.status.explain import about
from tests.support.job_sim import JobSim, failure
from tests.support.work import work_with

pytestmark = pytest.mark.smoke


def reports(sim, *nodes, **work):
    for node in nodes:
        node.work = work_with(follows_trainers=True, **work)
        sim.report(node)


def running(nnodes, *names):
    """Return a job whose second round has only nodes that follow trainers."""
    sim = JobSim(nnodes, grow=Grow.NOW, max_restarts=3)
    nodes = sim.run(*names)
    assert not sim.round.same_training, "these nodes are like those of an older release"
    reports(sim, *nodes)
    restart(sim)
    return sim, nodes


def restart(sim):
    sim.apply(RestartRequested(by="alice", reason=""))
    sim.exchange()


def steer(sim, least, most, **more):
    sim.apply(OptionsChanged(by="alice", reason="", min_nodes=least, max_nodes=most, max_restarts=3, **more))
    sim.exchange()


@pytest.mark.parametrize(("nnodes", "elastic_nodes"), [("2", 0), ("1:4", 4)])
def test_same_training_keeps_the_batch_only_with_a_range(nnodes, elastic_nodes):
    sim, _ = running(nnodes, "a", "b")
    assert (sim.round.same_training, sim.round.elastic_nodes) == (True, elastic_nodes)


def test_same_training_ends_when_a_node_without_it_joins():
    sim, nodes = running("1:4", "a", "b")
    sim.join("c")
    reports(sim, *nodes, answers=True)
    sim.exchange()
    assert (sim.roster(), sim.round.same_training, sim.round.elastic_nodes) == (["a", "b", "c"], False, 0)


def test_same_training_a_job_that_was_scaled_stays_elastic():
    sim, nodes = running("2", "a", "b")
    steer(sim, 2, 2)
    restart(sim)
    assert sim.round.elastic_nodes == 0, "its size has not changed"
    for size in (1, 2):
        steer(sim, size, size)
        reports(sim, *nodes, answers=True)
        sim.exchange()
        assert (len(sim.roster()), sim.round.elastic_nodes) == (size, 2)


def test_same_training_an_operator_lets_a_waiting_job_shrink():
    sim, (a, b) = running("1:2", "a", "b")
    pinned = (sim.round.world_size, sim.round.world_size, False)
    reports(sim, a, b, world_sizes=pinned)
    sim.kill(b)
    sim.exchange()
    assert sim.job.running is None
    assert about(sim.job) is About.KEEPS_BATCH
    assert f"only with 2 nodes; `rdzvctl set {sim.job.run_id} same_training=0`" in sim.explanation
    steer(sim, 1, 2, same_training=False)
    assert (sim.roster(), sim.round.same_training) == (["a"], False)


def test_a_job_goes_on_at_its_former_size_if_its_trainer_refuses_that_of_an_operator():
    sim, (a, b) = running("2", "a", "b")
    former = sim.round.world_size
    steer(sim, 3, 3)
    reports(sim, *sim.join("c"))
    reports(sim, a, b, answers=True)
    sim.exchange()
    assert sim.roster() == ["a", "b", "c"]
    a.fail(sim.now, failure())
    reports(sim, a, world_sizes=(former, former, True))
    sim.exchange()
    assert (sim.roster(), sim.job.watermark.restarts_used) == (["a", "b"], 0)
    assert "goes on with 2" in sim.round.notice


def test_unequal_nodes_whose_trainer_refuses_their_size_use_no_restart():
    sim = JobSim("1:2", max_restarts=0)
    (a,) = sim.join("a", slots=2)
    sim.join("b", slots=1)
    sim.exchange()
    a.fail(sim.now, failure())
    reports(sim, a, world_sizes=(1, 8, True))
    sim.exchange()
    assert sim.roster() == ["a"]


def test_an_operator_cannot_scale_a_job_to_sizes_at_which_it_would_only_wait():
    sim, nodes = running("1:4", "a", "b")
    reports(sim, *nodes, world_sizes=(1, 4 * sim.round.master.slots, False))
    change = partial(OptionsChanged, by="alice", reason="", max_restarts=3)
    check_training(sim.job, change(min_nodes=3, max_nodes=4))
    with pytest.raises(BadRequest, match=r"1, 2, 4; .* same_training=0"):
        check_training(sim.job, change(min_nodes=3, max_nodes=3))
