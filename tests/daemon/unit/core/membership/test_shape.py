"""Rounds have the shape that the model needs (Node multiple, Same domain, Segments)."""

import pytest

from rendezvousd.common.model import Grow, Health, WaitReason
from rendezvousd.core.errors import BadRequest
from rendezvousd.core.status.explain import explain_spare
from rendezvousd.rpc.spec import check_shape
from tests.support.job_sim import JobSim, job_spec

pytestmark = pytest.mark.smoke


def join(sim, names):
    """Let nodes like "A1" join, with their letters as labels. Return them by name."""
    return {name: sim.join(name, topology=name[0])[0] for name in names.split()}


def running(nnodes, names, **spec):
    sim = JobSim(nnodes, **spec)
    nodes = join(sim, names)
    settle(sim)
    return sim, nodes


def settle(sim):
    sim.exchange()
    sim.wait(6)
    sim.exchange()
    return " ".join(sim.roster())


def lose(sim, node):
    sim.kill(node)
    return settle(sim)


def test_the_rest_of_a_multiple_are_spares_and_break_no_round():
    sim, nodes = running("2:8", "A1 A2 A3 A4 A5", node_multiple=2)
    sim.wait(100)
    assert (sim.roster(), sim.round.number) == (["A1", "A2", "A3", "A4"], 1)
    assert sim.desired_state(nodes["A5"]).reason is WaitReason.SPARE
    assert "a round needs a multiple of 2 nodes" in explain_spare(sim.job, sim.now)
    join(sim, "A6")
    assert settle(sim) == "A1 A2 A3 A4 A5 A6"
    assert sim.job.last_cause.text == "2 more nodes join"


def test_after_a_loss_the_last_survivors_become_spares_and_fill_the_next_gap():
    sim, nodes = running("3:6", "A1 A2 A3 A4 A5 A6", node_multiple=3)
    assert lose(sim, nodes["A2"]) == "A1 A4 A3"
    assert lose(sim, nodes["A3"]) == "A1 A4 A5"


def test_a_spare_from_the_domain_of_the_lost_node_is_preferred():
    sim, nodes = running("4", "A1 A2 B1 B2 B5 A5")
    assert lose(sim, nodes["A2"]) == "A1 A5 B1 B2"
    assert lose(sim, nodes["A5"]) == "A1 B5 B1 B2", "any spare is better than none"


def test_two_spares_take_the_places_in_their_own_domains():
    sim, nodes = running("4", "A1 A2 B1 B2 B5 B6 A5")
    sim.kill(nodes["A2"])
    assert lose(sim, nodes["B2"]) == "A1 A5 B1 B5"


def test_a_node_that_returns_comes_before_a_spare_of_its_domain():
    sim, nodes = running("2", "A1 A2 A5")
    sim.kill(nodes["A2"])
    join(sim, "A2")
    assert settle(sim) == "A1 A2"


def test_nodes_that_arrive_in_turns_form_segments():
    sim, _ = running("4", "A1 B1 A2 B2 A3 B3 A4 B4", segment_size=4)
    assert sim.roster() == ["A1", "A2", "A3", "A4"]


def test_a_segment_is_repaired_from_its_domain_or_given_up():
    sim, nodes = running("2:6", "A1 A2 B1 B2 C1 C2 B3 A3", segment_size=2, grow=Grow.NEVER)
    assert lose(sim, nodes["A1"]) == "A2 A3 B1 B2 C1 C2", "rank 0 stays with a survivor"
    assert lose(sim, nodes["B1"]) == "A2 A3 B3 B2 C1 C2"
    assert lose(sim, nodes["B2"]) == "A2 A3 C1 C2"
    assert sim.desired_state(nodes["B3"]).reason is WaitReason.SPARE


def test_two_broken_segments_of_one_domain_become_one():
    sim, nodes = running("2:4", "A1 A2 A3 A4", segment_size=2)
    sim.kill(nodes["A2"])
    assert lose(sim, nodes["A3"]) == "A1 A4"


def test_a_new_segment_does_not_get_rank_0():
    sim, nodes = running("4", "A1 A2 B1 B2 C1 C2", segment_size=2)
    assert lose(sim, nodes["A2"]) == "B1 B2 C1 C2"


def test_the_nvlink_domain_takes_the_place_of_a_label():
    sim = JobSim("4", segment_size=2)
    for node in sim.start("a", "b", "c", "d"):
        node.health = Health(domain="rack.1" if node.name in "ac" else "rack.2")
    assert settle(sim) == "a c b d"


def test_nodes_that_fill_no_segment_do_not_keep_a_job_waiting():
    sim, _ = running("2", "A1 B1 C1", segment_size=2, join_s=60.0)
    assert "3 more fill no segment of 2 nodes from one domain" in sim.explanation
    sim.wait(60)
    assert sim.ending.cause.text.startswith("0 of 2 nodes for 60 s (join timeout); 3 more fill no segment")


def test_a_node_with_another_multiple_is_refused():
    sim, _ = running("2:4", "A1 A2", node_multiple=2)
    (node,) = sim.start("A3")
    node.job_spec = job_spec("2:4")
    sim.report(node)
    assert "--node-multiple is 2 in this job, 1 on this node" in sim.desired_state(node).reason


@pytest.mark.parametrize("spec", [job_spec("3:8", node_multiple=2), job_spec("6", segment_size=3, target_nodes=4)])
def test_a_size_without_the_shape_is_refused(spec):
    with pytest.raises(BadRequest, match="expected a multiple of"):
        check_shape(spec)
