"""A job whose nodes all fell silent stays the same job for those that return (Lost nodes)."""

from __future__ import annotations

import pytest

from rendezvousd.common.model import WaitReason
from rendezvousd.core.assignment import Waiting
from rendezvousd.core.settings import Timing
from tests.support.job_sim import FakeNode, JobSim, failure, job_spec

pytestmark = pytest.mark.smoke

TIMING = Timing()
SOON_S = 0.01


def cut_off(sim: JobSim, *nodes: FakeNode, silent_s: float = TIMING.lease_s) -> None:
    """Cut these nodes off for `silent_s`, until they are lost. Their workers train on."""
    for node in nodes:
        node.cut_off = True
    sim.wait(silent_s)
    for node in nodes:
        sim.lose(node, silent_s=silent_s, why=f"silent for {silent_s:g} s")


def reconnect(sim: JobSim, *nodes: FakeNode) -> None:
    for node in nodes:
        node.cut_off = False
        sim.report(node)


def test_lost_nodes_a_newcomer_does_not_replace_a_job_whose_nodes_are_cut_off() -> None:
    sim = JobSim("1:4")
    members = sim.run("a", "b", "c")
    uid = sim.job.uid
    cut_off(sim, *members)
    sim.wait(2)
    (d,) = sim.join("d")
    assert (
        sim.explanation
        == "this job's nodes were lost 2 s ago; this node continues the job in 10 s unless they return, restart 0/0"
    )
    assert sim.desired_state(d) == Waiting(WaitReason.GATHERING, TIMING.recovery_s)
    sim.wait(1)
    reconnect(sim, *members)
    sim.exchange()
    assert sim.job.uid == uid
    assert sorted(sim.roster()) == ["a", "b", "c", "d"], "all nodes are back, so none waits any longer"
    assert not any(node.refused or node.outcome for node in sim.nodes)


def test_lost_nodes_the_first_that_returns_ends_the_wait_and_the_others_have_the_last_call() -> None:
    sim = JobSim("1:4")
    a, b = sim.run("a", "b")
    cut_off(sim, a, b)
    sim.join("d")
    reconnect(sim, a)
    sim.exchange()
    assert sim.roster() == []
    sim.wait(TIMING.last_call_s)
    assert sorted(sim.roster()) == ["a", "d"]


def test_lost_nodes_a_newcomer_continues_the_job_when_they_stay_away() -> None:
    sim = JobSim("1:4", max_restarts=3)
    a, b = sim.run("a", "b")
    a.fail(sim.now, failure())
    sim.exchange()
    uid = sim.job.uid
    cut_off(sim, a, b)
    sim.wait(7)
    sim.join("d")
    assert "were lost 7 s ago; this node continues the job in 10 s unless they return, restart 1/3" in sim.explanation
    sim.wait(5)
    sim.join("e")
    assert "2 nodes continue the job in 5 s" in sim.explanation, "the wait begins with the first newcomer"
    sim.wait(5 - SOON_S)
    assert sim.roster() == []
    sim.wait(2 * SOON_S)
    assert sorted(sim.roster()) == ["d", "e"]
    assert sim.job.uid == uid
    assert sim.round.restart_count == 1, "the job keeps its budget"
    reconnect(sim, a)
    sim.exchange()
    assert not a.alive, "its workers stop, because another round runs now"
    assert not a.refused
    assert a.uid in sim.job.nodes


def test_lost_nodes_a_restarted_launcher_takes_the_seat_of_its_predecessor_at_once() -> None:
    sim = JobSim("1")
    (a,) = sim.run("a")
    uid = sim.job.uid
    sim.kill(a)
    sim.wait(5)
    sim.join("a")
    assert sim.roster() == ["a"]
    assert (sim.job.uid, sim.round.number) == (uid, 2)


def test_lost_nodes_a_member_that_had_given_up_its_seat_is_waited_for_too() -> None:
    sim = JobSim("1:2", max_restarts=3)
    a, b = sim.run("a", "b")
    uid = sim.job.uid
    a.cut_off = b.cut_off = True
    sim.restart()
    sim.wait(a.spec.stop_grace_s + TIMING.lease_s + 1)
    assert len(sim.round.given_up) == 2, "both are overdue"
    cut_off(sim, a, b)
    sim.join("a")
    assert sim.job.uid == uid


def test_lost_nodes_a_successor_and_the_nodes_with_it_do_not_wait() -> None:
    sim = JobSim("1:3")
    a, b = sim.run("a", "b")
    cut_off(sim, a, b)
    sim.join("d")
    sim.join("b")
    sim.wait(TIMING.last_call_s)
    assert sim.roster() == ["d", "b"], "a successor keeps the rank"


def test_lost_nodes_after_the_recovery_limit_a_newcomer_starts_a_new_job() -> None:
    sim = JobSim("1:4")
    members = sim.run("a", "b")
    uid = sim.job.uid
    cut_off(sim, *members)
    sim.wait(TIMING.recovery_max_s - SOON_S)
    (d,) = sim.start("d")
    sim.report(d)
    assert sim.job.uid == uid
    sim.lose(d)
    sim.wait(2 * SOON_S)
    sim.run("e")
    assert sim.job.uid != uid
    assert sim.roster() == ["e"]


@pytest.mark.parametrize("differs", ["options", "submission", "attempt"])
def test_lost_nodes_a_node_of_another_job_waits_and_never_joins_theirs(differs: str) -> None:
    sim = JobSim("1:4")
    tokens = {"options": "", "submission": "slurm-8", "attempt": "slurm-7+1"}
    members = sim.run("a", "b", submission="slurm-7" if tokens[differs] else "")
    old = sim.job.uid
    sim.wait(1)
    cut_off(sim, *members, silent_s=TIMING.lease_s)
    if differs == "options":
        sim.spec = job_spec("2:4")
    (d,) = sim.start("a", submission=tokens[differs])
    sim.report(d)
    assert d.uid in sim.outside
    assert "were lost 0 s ago; a new job starts in 10 s unless they return" in sim.outside[d.uid]
    sim.wait(TIMING.recovery_s - SOON_S)
    assert sim.job.uid == old
    sim.wait(2 * SOON_S)
    assert sim.job.uid != old
    assert list(sim.job.nodes) == [d.uid]
    for member in members:
        member.cut_off = False
        sim.report(member)
        assert member.refused, "it receives that its job has ended"


def test_lost_nodes_a_node_of_another_submission_keeps_waiting_when_they_return() -> None:
    sim = JobSim("1:4")
    members = sim.run("a", "b", submission="s7")
    old = sim.job.uid
    cut_off(sim, *members)
    (d,) = sim.start("d", submission="s8")
    sim.report(d)
    reconnect(sim, *members)
    sim.exchange()
    sim.wait(60)
    assert sim.job.uid == old
    assert sim.roster() == ["a", "b"]
    assert d.uid in sim.outside


def test_lost_nodes_the_same_submission_continues_its_job_after_the_wait() -> None:
    sim = JobSim("1", max_restarts=1)
    (a,) = sim.run("a", submission="s")
    uid = sim.job.uid
    sim.kill(a)
    sim.join("b", submission="s")
    sim.wait(TIMING.recovery_s)
    assert (sim.job.uid, sim.round.number, sim.roster()) == (uid, 2, ["b"])


def test_lost_nodes_a_remaining_spare_takes_over_without_this_wait() -> None:
    sim = JobSim("1:2")
    a, b, _spare = sim.run("a", "b", "s")
    cut_off(sim, a, b)
    sim.exchange()
    sim.wait(TIMING.last_call_s)
    assert sim.roster() == ["s"]


def test_lost_nodes_nodes_that_left_are_not_waited_for_but_those_lost_before_are() -> None:
    sim = JobSim("1:3")
    a, b = sim.run("a", "b")
    cut_off(sim, b)
    sim.exchange()
    a.leave("got SIGTERM")
    sim.exchange()
    uid = sim.job.uid
    sim.join("d")
    assert sim.job.uid != uid, "the round that was formed without the lost node counts"
