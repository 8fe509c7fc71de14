"""Nodes whose workers cannot exchange messages stay out of one job (Admit)."""

from __future__ import annotations

import pytest

from rendezvousd.common.exit_codes import USAGE
from tests.daemon.unit.core.stories import take_over
from tests.support.job_sim import JobSim

pytestmark = pytest.mark.smoke

OLD, PLAIN, RESCUES, LATER = ("1.4.0", 1), ("1.5.0", 0), ("1.5.0", 2), ("1.10.1", 3)


def join(sim, name, kind):
    (node,) = sim.start(name)
    node.release, node.rescue_wire = kind
    sim.report(node)
    return node


def running(*kinds):
    sim = JobSim(str(len(kinds)))
    nodes = [join(sim, name, kind) for name, kind in zip("abc", kinds, strict=False)]
    sim.exchange(4)
    assert sim.job.running is not None
    return sim, *nodes


@pytest.mark.parametrize(
    ("first", "second", "reason"),
    [
        (OLD, RESCUES, "this node has release 1.5.0, and node a has release 1.4.0; with --rescue"),
        (RESCUES, OLD, "this node has release 1.4.0, and node a has release 1.5.0; with --rescue"),
        (RESCUES, LATER, "this node has release 1.10.1, and node a has release 1.5.0; with --rescue"),
    ],
)
def test_admit_the_second_node_is_refused(first, second, reason):
    sim = JobSim("2")
    a, b = join(sim, "a", first), join(sim, "b", second)
    assert list(sim.job.nodes) == [a.uid]
    assert sim.job.gone[b.uid].exit_code == USAGE
    assert sim.job.gone[b.uid].reason.startswith(reason)


@pytest.mark.parametrize("kinds", [(RESCUES, ("1.6.0", 2)), (OLD, PLAIN), (RESCUES, PLAIN)])
def test_admit_releases_share_a_job_unless_their_wires_differ(kinds):
    running(*kinds)


def test_admit_a_node_without_rescue_does_not_hide_a_difference():
    sim, *_ = running(PLAIN, OLD)
    assert join(sim, "c", RESCUES).uid in sim.job.gone


def test_admit_a_job_accepts_another_wire_when_its_nodes_are_gone():
    sim = JobSim("2")
    sim.kill(join(sim, "a", OLD))
    assert join(sim, "b", RESCUES).uid in sim.job.nodes


def test_admit_a_new_node_that_reaches_the_next_leader_first_does_not_displace_the_members():
    sim, a, b = running(OLD, OLD)
    take_over(sim)
    c = join(sim, "c", RESCUES)
    sim.report(a)
    sim.report(b)
    assert set(sim.job.nodes) == {a.uid, b.uid}
    assert "node a has release 1.4.0" in sim.job.gone[c.uid].reason
    assert sim.job.running is not None
