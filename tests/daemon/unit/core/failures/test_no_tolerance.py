"""Nodes that are lost, or come late, in jobs that have asked for nothing (No tolerance, Full last call)."""

import pytest

from rendezvousd.common.exit_codes import RUN_AGAIN
from rendezvousd.core.events import OptionsChanged
from tests.support.job_sim import JobSim

pytestmark = pytest.mark.smoke


def join(sim, names, **wishes):
    nodes = sim.start(*names)
    for node in nodes:
        vars(node).update(wishes)
        sim.report(node)
    sim.exchange()
    return nodes


def leave(sim, node):
    node.leave("got SIGINT")


@pytest.mark.parametrize("lose", [JobSim.kill, leave])
def test_no_tolerance_a_lost_node_ends_the_job(lose):
    sim = JobSim("2", max_restarts=0)
    _, b = join(sim, "ab", ends_with_loss=True)
    lose(sim, b)
    sim.exchange()
    assert sim.ending.exit_code == RUN_AGAIN
    assert "node b" in sim.ending.cause.text
    assert "--max-restarts" in sim.ending.cause.text


@pytest.mark.parametrize("tolerant", [0, 1])
def test_no_tolerance_one_node_that_asks_for_it_decides_also_if_it_is_lost(tolerant):
    sim = JobSim("2", max_restarts=0)
    nodes = [join(sim, name, ends_with_loss=number != tolerant)[0] for number, name in enumerate("ab")]
    sim.kill(nodes[1])
    sim.exchange()
    assert sim.job.ending is None


@pytest.mark.parametrize(("least", "restarts", "ends"), [(2, 3, False), (1, 0, False), (2, 0, True)])
def test_no_tolerance_an_operator_may_ask_for_it_later(least, restarts, ends):
    sim = JobSim("2", max_restarts=0)
    _, b = join(sim, "ab", ends_with_loss=True)
    sim.apply(OptionsChanged(by="alice", reason="", min_nodes=least, max_nodes=2, max_restarts=restarts))
    sim.kill(b)
    sim.exchange()
    assert (sim.job.ending is not None) is ends


def test_no_tolerance_a_drained_node_is_no_loss():
    sim = JobSim("2", max_restarts=0)
    _, b = join(sim, "ab", ends_with_loss=True)
    sim.drain(b, grace_s=1)
    sim.wait(2)
    sim.exchange()
    assert b.uid not in sim.job.nodes
    assert sim.job.ending is None


def test_no_tolerance_a_job_with_a_spare_goes_on_and_waits_after_the_next_loss():
    sim = JobSim("2", max_restarts=0)
    _, b, c = join(sim, "abc", ends_with_loss=True)
    sim.kill(b)
    sim.exchange()
    assert sim.roster() == ["a", "c"]
    sim.kill(c)
    sim.exchange()
    assert sim.job.ending is None


def test_no_tolerance_a_quick_replacement_is_no_spare():
    sim = JobSim("2", max_restarts=0)
    _, b = join(sim, "ab", ends_with_loss=True)
    join(sim, "b", ends_with_loss=True)
    sim.kill(b)
    sim.exchange()
    assert sim.ending.exit_code == RUN_AGAIN


def test_no_tolerance_a_removed_node_is_no_loss():
    sim = JobSim("2", max_restarts=0)
    _, b = join(sim, "ab", ends_with_loss=True)
    sim.remove(b)
    sim.exchange()
    assert sim.job.ending is None


@pytest.mark.parametrize("lose", [JobSim.kill, leave])
def test_no_tolerance_a_node_that_has_succeeded_is_no_loss(lose):
    sim = JobSim("2", max_restarts=0)
    a, b = join(sim, "ab", ends_with_loss=True)
    b.finish()
    sim.exchange()
    lose(sim, b)
    sim.exchange()
    a.finish()
    sim.exchange()
    assert sim.ending.exit_code == 0


@pytest.mark.parametrize(("expected", "given", "waited_s"), [(4, {}, 30), (1, {}, 3), (4, {"last_call_s": 3}, 3)])
def test_full_last_call_unless_all_are_there_or_the_user_has_set_it(expected, given, waited_s):
    sim = JobSim("1:4", **given)
    join(sim, "a", expected_nodes=expected)
    sim.wait(waited_s - 1)
    assert sim.job.round is None
    sim.wait(1)
    assert sim.roster() == ["a"]
