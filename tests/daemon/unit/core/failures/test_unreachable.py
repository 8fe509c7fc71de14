"""Which nodes sit out if they do not reach each other, and when the job fails (Unreachable peers)."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from rendezvousd.common.model import Grow, Outcome, WaitReason
from rendezvousd.core.assignment import Waiting
from rendezvousd.core.membership.cause import CauseKind
from rendezvousd.core.persistence.record_reader import load
from rendezvousd.core.persistence.record_writer import dump
from tests.daemon.unit.core.stories import cause, stop
from tests.support.job_sim import FakeNode, JobSim, failure

pytestmark = pytest.mark.smoke

# ------------------------------------------------------------------------------------------- Unreachable peers


def unreachable(sim: JobSim, *nodes: FakeNode) -> None:
    for node in nodes:
        sim.send(node)
        node.cannot_reach_master()
    for node in nodes:
        sim.report(node)


def test_unreachable_peers_two_hosts_with_one_address_are_named() -> None:
    sim = JobSim("2")
    for node in (*sim.start("a", host="10.0.0.1"), *sim.start("b", host="10.0.0.2")):
        assert node.offer is not None
        node.offer = replace(node.offer, address="10.0.0.9")
        sim.report(node)
    unreachable(sim, sim.nodes[1])
    assert cause(sim).text == (
        "node b cannot reach the bootstrap store of a; both have the address 10.0.0.9; "
        "give each its own --local-addr, or none"
    )


def test_unreachable_peers_a_node_that_cannot_reach_the_bootstrap_store_sits_out() -> None:
    sim = JobSim("2:3")
    a, b, c = sim.join("a", "b", "c")
    unreachable(sim, b)
    assert cause(sim).text == (
        "node b cannot reach the bootstrap store of a; it is at a.net port 1; a firewall may block it, or a needs "
        "another --local-addr"
    )
    stop(sim, a, b, c)
    assert sim.roster() == ["a", "c"]
    assert sim.desired_state(b) == Waiting(WaitReason.COOLDOWN, 5.0)
    sim.exchange()
    assert sim.job.counts.newcomers_ready == 0, "it causes no growth while it sits out"
    sim.wait(5)
    assert sim.desired_state(b) == Waiting(WaitReason.GROWING, 5.0)
    sim.wait(5)
    sim.exchange()
    assert sim.roster() == ["a", "c", "b"]


def test_unreachable_peers_the_pause_doubles_up_to_a_minute() -> None:
    sim = JobSim("2:3", grow=Grow.NOW, short_rounds_max=100)
    a, b, c = sim.join("a", "b", "c")
    pauses = []
    for _ in range(6):
        unreachable(sim, b)
        stop(sim, a, b, c)
        desired_state = sim.desired_state(b)
        assert isinstance(desired_state, Waiting)
        pauses.append(desired_state.left_s)
        sim.exchange()
        while sim.job.running is not None:
            sim.wait_for_wake()  # it is let in again
        stop(sim, a, b, c)
    assert pauses == [5, 10, 20, 40, 60, 60]


def test_unreachable_peers_the_host_of_the_store_sits_out_if_most_nodes_cannot_reach_it() -> None:
    sim = JobSim("2:3")
    a, b, c = sim.join("a", "b", "c")
    unreachable(sim, b, c)
    stop(sim, a, b, c)
    assert sim.roster() == ["c", "b"]
    assert sim.desired_state(a) == Waiting(WaitReason.COOLDOWN, 5.0)


def test_unreachable_peers_the_host_of_the_store_sits_out_if_one_node_after_the_other_cannot_reach_it() -> None:
    sim = JobSim("2:3")
    a, b, c = sim.join("a", "b", "c")
    for victim in (c, b):
        unreachable(sim, victim)
        stop(sim, a, b, c)
    assert sim.desired_state(a) == Waiting(WaitReason.COOLDOWN, 5.0)
    sim.exchange()
    sim.wait(10)
    assert sim.roster()[0] == "b"


def test_unreachable_peers_no_node_sits_out_if_the_host_of_the_store_was_lost() -> None:
    sim = JobSim("1:3")
    a, b, c = sim.join("a", "b", "c")
    sim.die(a)
    sim.wait(1)
    unreachable(sim, b)
    sim.lose(a, silent_s=1)
    stop(sim, b, c)
    assert sim.roster() == ["c", "b"]


def test_unreachable_peers_with_two_nodes_the_job_continues_after_the_pause() -> None:
    sim = JobSim("2")
    a, b = sim.join("a", "b")
    unreachable(sim, b)
    stop(sim, a, b)
    assert sim.explanation.startswith(
        "1 of 2 nodes joined, 600 s left; b sits out for 5 s: it could not reach its peers; round 1 broke"
    )
    sim.exchange()
    sim.wait(5)
    assert sim.roster() == ["a", "b"]


# ------------------------------------------------------------------------------- nodes that do not reach each other


def try_to_meet(sim: JobSim, members: list[FakeNode], until: float) -> None:
    """Let every node start its assignment. Only the host of the bootstrap store reaches it."""
    while sim.now < until and sim.job.ending is None:
        for node in members:
            sim.send(node)
        round_ = sim.job.running
        if round_ is not None:
            sim.wait(5)  # they try to reach the store
            unreachable(sim, *(p for p in members if p.uid in round_.index and p.uid != round_.master.uid))
        stop(sim, *members)
        if sim.job.running is None and sim.job.ending is None:
            sim.wait_for_wake()


@pytest.mark.parametrize(("nnodes", "names"), [("2", "ab"), ("2:3", "abc"), ("3:4", "abcd")])
def test_unreachable_peers_a_job_whose_members_never_connect_fails_at_the_join_timeout(nnodes: str, names: str) -> None:
    sim = JobSim(nnodes, join_s=25.0)
    members = sim.join(*names)
    sim.wait(3)
    began_at = sim.now
    try_to_meet(sim, members, sim.now + 3600)
    assert sim.ending.outcome is Outcome.FAILED
    assert sim.ending.cause is not None
    assert sim.ending.cause.kind is CauseKind.JOIN_TIMEOUT
    assert "nodes reach the daemon, not each other, for 25 s (join timeout)" in sim.ending.cause.text
    assert "--local-addr" in sim.ending.cause.text
    assert sim.ending.at - began_at <= 25 + 10, "or as soon as another attempt has failed"


def test_unreachable_peers_a_job_whose_members_connected_continues() -> None:
    sim = JobSim("2", join_s=25.0, max_restarts=5)
    members = sim.join("a", "b")
    try_to_meet(sim, members, sim.now + 10)
    while not sim.roster():
        sim.wait_for_wake()
        sim.exchange()
    assert sim.roster() == ["a", "b"]
    sim.wait(3600)
    members[0].fail(sim.now, failure())
    sim.exchange()
    assert sim.roster() == ["a", "b"]


def test_unreachable_peers_a_node_that_sits_out_does_not_count_towards_min_nodes() -> None:
    sim = JobSim("2", join_s=4.0)
    a, b = sim.join("a", "b")
    unreachable(sim, b)
    stop(sim, a, b)
    sim.wait(4)
    assert sim.ending.cause is not None
    assert sim.ending.cause.text.startswith("1 of 2 nodes for 4 s (join timeout); ")


@pytest.mark.parametrize("times", [1023, 1024, 10**6])
def test_unreachable_peers_the_pause_stays_limited(times: int) -> None:
    sim = JobSim("2:3")
    a, b, c = sim.join("a", "b", "c")
    node = replace(sim.job.nodes[b.uid], unreachables=times)
    sim.job_or_none = replace(sim.job, nodes=sim.job.nodes.set(b.uid, node))
    unreachable(sim, b)
    stop(sim, a, b, c)
    assert sim.desired_state(b) == Waiting(WaitReason.COOLDOWN, 60.0)
    record = dump(sim.job)
    loaded = load(record.head, record.parts, seed="new", now=5.0)
    assert loaded.nodes[b.uid].cooling_until_at == 65.0


def test_unreachable_peers_no_node_sits_out_if_the_store_is_lost_after_the_report() -> None:
    sim = JobSim("1:3")
    a, b, c = sim.join("a", "b", "c")
    unreachable(sim, b)
    sim.wait(3)
    sim.lose(a)
    assert cause(sim).kind is CauseKind.NETWORK
    stop(sim, b, c)
    assert sim.roster() == ["c", "b"]  # b keeps its rank
