"""All workers of a round stop at the same call of should_stop(), and save their state (Agreed stop)."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from rendezvousd.common.exit_codes import DRAINED
from rendezvousd.common.model import JobUid, Outcome
from rendezvousd.core.events import NodeRemoved, NodeReported
from rendezvousd.core.identity.founding import found
from rendezvousd.core.machine import step
from rendezvousd.core.membership.cause import CauseKind
from rendezvousd.core.membership.node import Departure, Drain
from rendezvousd.core.persistence.record_reader import load
from rendezvousd.core.persistence.record_writer import dump
from tests.support.fake_node import FakeNode
from tests.support.job_sim import JobSim, failure

pytestmark = pytest.mark.smoke


def at_calls(sim: JobSim, **calls: int) -> list[FakeNode]:
    """Run nodes with these names, whose workers have called should_stop() so many times."""
    nodes = sim.run(*calls)
    for node in nodes:
        node.calls = calls[node.name]
    return nodes


def hear_and_report(sim: JobSim, *nodes: FakeNode) -> None:
    """Let nodes receive the desired state and answer, while their workers go on."""
    for node in nodes:
        sim.send(node)
        sim.report(node)


def agreed_call(sim: JobSim) -> int:
    assert sim.round.stop is not None
    return sim.round.stop.call


def test_all_workers_stop_at_the_greatest_promise_and_the_others_continue_without_the_drained_node() -> None:
    sim = JobSim("2:3", max_restarts=3)
    a, b, c = at_calls(sim, a=10, b=12, c=11)
    sim.drain(c)
    assert sim.roster() == ["a", "b", "c"], "the workers go on"
    assert "it stops after this step: node c is drained: new disk; 0 of 3 nodes have stopped" in sim.explanation
    hear_and_report(sim, a, b)
    assert agreed_call(sim) == 0, "c has not promised yet"
    hear_and_report(sim, c)
    assert agreed_call(sim) == 13
    for node in (a, b, c):
        sim.send(node)
        node.stop_as_agreed()
    sim.report(a)
    sim.report(b)
    assert sim.roster() == ["a", "b", "c"], "c still saves its state"
    sim.report(c)
    sim.exchange()
    assert sim.roster() == ["a", "b"]
    assert sim.job.watermark.restarts_used == 0
    assert isinstance(c.outcome, Departure)
    assert c.outcome.exit_code == DRAINED


def test_a_spare_takes_the_place_of_a_drained_node() -> None:
    sim = JobSim("2", max_restarts=3)
    _, b = at_calls(sim, a=1, b=1)
    sim.join("c")
    sim.drain(b)
    sim.exchange(8)
    assert sorted(sim.roster()) == ["a", "c"]


def test_workers_that_never_ask_are_stopped_at_once_and_the_cause_says_so() -> None:
    sim = JobSim("1:2")
    a, b = at_calls(sim, a=0, b=5)
    sim.drain(b)
    hear_and_report(sim, a)
    assert sim.job.running is None
    assert sim.round.cause is not None
    assert sim.round.cause.note == "rank 0 has not called should_stop()"


def test_the_round_breaks_when_the_grace_is_over() -> None:
    sim = JobSim("1:2")
    at_calls(sim, a=1, b=1)
    sim.restart(grace_s=60.0)
    sim.wait(59)
    assert sim.roster() == ["a", "b"]
    sim.wait(1)
    assert sim.roster() == []
    assert sim.round.cause is not None
    assert sim.round.cause.kind is CauseKind.RESTART_REQUESTED


def test_a_second_drain_joins_the_first_one_and_the_earlier_grace_counts() -> None:
    sim = JobSim("1:3")
    _, b, c = at_calls(sim, a=1, b=1, c=1)
    sim.drain(b, grace_s=100.0)
    sim.drain(c, grace_s=20.0)
    assert sim.round.stop is not None
    assert sim.round.stop.until_at == sim.now + 20.0
    sim.exchange(8)
    assert sim.roster() == ["a"]


def test_a_job_whose_nodes_are_all_drained_has_ended() -> None:
    sim = JobSim("2")
    nodes = at_calls(sim, a=1, b=1)
    for node in nodes:
        node.drain = Drain("got SIGTERM", 60.0)
        sim.report(node)
    sim.exchange()
    assert sim.ending.outcome is Outcome.DRAINED
    assert sim.ending.exit_code == DRAINED


def test_a_node_without_workers_leaves_at_once() -> None:
    sim = JobSim("1")
    at_calls(sim, a=1)
    (spare,) = sim.join("b")
    sim.drain(spare)
    assert spare.uid in sim.job.gone


def test_a_worker_that_fails_while_others_save_their_state_is_the_cause() -> None:
    sim = JobSim("2:3", max_restarts=3)
    a, _, c = at_calls(sim, a=1, b=1, c=1)
    sim.drain(c)
    a.fail(sim.now, failure(rank=0))
    sim.report(a)
    assert sim.round.cause is not None
    assert sim.round.cause.kind is CauseKind.WORKER_FAILED
    sim.exchange(8)
    assert sim.roster() == ["a", "b"], "the drained node leaves all the same"
    assert sim.job.watermark.restarts_used == 1


def test_a_drained_node_that_was_lost_meanwhile_does_not_return() -> None:
    sim = JobSim("2:3")
    a, _, c = at_calls(sim, a=1, b=1, c=1)
    sim.drain(c)
    sim.lose(c)
    sim.exchange()
    assert sim.roster() == ["a", "b"]
    assert a.alive
    assert isinstance(c.outcome, Departure)
    assert c.outcome.exit_code == DRAINED


def test_a_member_that_is_lost_just_before_its_drain_does_not_return() -> None:
    sim = JobSim("2:3")
    _, _, c = at_calls(sim, a=1, b=1, c=1)
    sim.lose(c)
    sim.drain(c)
    sim.exchange()
    assert sim.roster() == ["a", "b"]
    assert isinstance(c.outcome, Departure)
    assert c.outcome.exit_code == DRAINED


@pytest.mark.parametrize("take_out", ["drain", "remove"])
@pytest.mark.parametrize("outlives_failure", [False, True])
def test_a_dead_node_is_the_root_cause_though_an_operator_takes_it_out(take_out: str, outlives_failure: bool) -> None:
    sim = JobSim("2:3", max_restarts=1)
    a, _, c = at_calls(sim, a=1, b=1, c=1)
    sim.wait(1)
    a.fail(sim.now, failure())
    sim.report(a)
    sim.wait(1)
    if outlives_failure:
        sim.report(c)
    c.cut_off = True
    getattr(sim, take_out)(c)
    sim.lose(c, silent_s=2)
    sim.exchange()
    assert sim.roster() == ["a", "b"]
    assert sim.job.watermark.restarts_used == int(outlives_failure)


def test_no_overlap_the_next_round_waits_for_the_workers_of_a_drained_node_that_was_lost_and_returned() -> None:
    sim = JobSim("2:3")
    a, b, c = at_calls(sim, a=1, b=1, c=1)
    sim.drain(c)
    sim.lose(c)
    sim.report(c)  # its workers train on, until it learns that it is drained
    for _ in range(6):
        sim.act(a)
        sim.act(b)
    assert sim.job.running is None
    assert sim.explanation.startswith("waiting for workers to stop on c")
    sim.exchange()
    assert sim.roster() == ["a", "b"]
    assert isinstance(c.outcome, Departure)
    assert (c.outcome.exit_code, c.uid in sim.job.nodes) == (DRAINED, False)


def test_workers_that_had_finished_before_the_agreed_call_are_no_success() -> None:
    sim = JobSim("2")
    a, b = at_calls(sim, a=1, b=1)
    a.finish()
    sim.report(a)
    sim.drain(b)
    sim.exchange(3)
    assert sim.job.ending is None
    assert b.uid not in sim.job.nodes


def test_the_next_leader_finishes_the_stop() -> None:
    sim = JobSim("2:3")
    a, b, c = at_calls(sim, a=1, b=1, c=1)
    sim.drain(c, grace_s=60.0)
    record = dump(sim.job)
    sim.now += 5.0
    sim.job_or_none = load(record.head, record.parts, seed="new", now=sim.now)
    sim.exchange(8)
    assert sim.roster() == ["a", "b"]
    assert {a.alive, b.alive} == {1}


def test_a_daemon_without_memory_learns_from_the_promises_that_the_workers_stop() -> None:
    sim = JobSim("2")
    a, b = at_calls(sim, a=7, b=7)
    sim.restart(grace_s=60.0)
    hear_and_report(sim, a, b)
    sim.send(a)
    a.stop_as_agreed()  # the daemon is killed before b knows the call
    job = found("job", a.state(0.0), uid=JobUid("new"), seed="s", now=0.0, remembers=False)
    for node in (a, b):
        job = step(job, NodeReported(replace(node.state(0.0), resumed=True)), now=0.0)
    assert job.running is not None
    assert job.running.stop is not None
    assert job.running.stop.call == 8


def test_nodes_that_are_drained_while_a_daemon_recovers_their_round_save_their_state_first() -> None:
    sim = JobSim("2:3", max_restarts=3)
    a, b, c = at_calls(sim, a=1, b=1, c=1)
    a.drain = Drain("got SIGTERM", 60.0)
    job = found("job", a.state(0.0), uid=JobUid("new"), seed="s", now=0.0, remembers=False)
    for node in (a, b):
        job = step(job, NodeReported(replace(node.state(0.0), resumed=True)), now=0.0)
    job = step(job, NodeRemoved(uid=b.uid, by="alice", reason="", drained=True, grace_s=60.0), now=0.0)
    assert job.running is None
    assert not job.gone, "their workers may run"
    job = step(job, NodeReported(replace(c.state(0.0), resumed=True)), now=0.0)
    assert job.running is not None
    assert job.running.stop is not None
    assert not job.running.given_up


def test_the_failures_that_follow_from_the_loss_of_a_drained_node_use_no_restart() -> None:
    sim = JobSim("2:3", max_restarts=3)
    a, _, c = at_calls(sim, a=1, b=1, c=1)
    sim.drain(c)
    sim.die(c)
    sim.wait(0.5)
    a.fail(sim.now, failure(rank=0))
    sim.report(a)
    sim.lose(c, silent_s=0.5)
    sim.exchange()
    assert sim.roster() == ["a", "b"]
    assert sim.job.last_cause is not None
    assert sim.job.last_cause.kind is CauseKind.NODE_LOST
    assert sim.job.watermark.restarts_used == 0


def test_the_others_save_their_state_though_a_node_that_has_done_so_is_lost() -> None:
    sim = JobSim("2:3")
    a, b, c = at_calls(sim, a=1, b=1, c=1)
    sim.drain(c)
    hear_and_report(sim, a, b, c)
    sim.send(a)
    a.stop_as_agreed()
    sim.report(a)
    sim.lose(a)
    assert sim.job.running is not None
    sim.exchange()
    assert sim.round.cause is not None
    assert sim.round.cause.kind is CauseKind.NODE_REMOVED


def test_a_job_whose_other_nodes_were_lost_does_not_end_with_the_drained_one() -> None:
    sim = JobSim("2")
    a, b = at_calls(sim, a=1, b=1)
    sim.drain(b)
    b.cut_off = a.cut_off = True
    sim.lose(a)
    b.cut_off = False
    sim.exchange()
    assert sim.job.ending is None
    assert isinstance(b.outcome, Departure)
    a.cut_off = False
    sim.join("c")
    sim.exchange()
    assert sim.roster() == ["a", "c"]


def test_a_job_is_kept_while_the_workers_of_its_drained_node_may_run() -> None:
    sim = JobSim("1:2")
    (a,) = at_calls(sim, a=1)
    sim.drain(a)
    a.cut_off = True
    sim.lose(a)
    uid = sim.job.uid
    sim.join("b")
    sim.wait(9)
    assert (sim.job.uid, sim.roster()) == (uid, [])
    sim.wait(5)
    assert (sim.job.uid, sim.roster()) == (uid, ["b"])


def sealed_after_an_agreed_stop() -> tuple[JobSim, FakeNode]:
    """Return a job in its second round, and a member that has not heard of this round yet."""
    sim = JobSim("1:3")
    a, b, c = at_calls(sim, a=1, b=1, c=1)
    sim.drain(c)
    hear_and_report(sim, a, b, c)
    for node in (a, b, c, a, b):
        sim.act(node)
    assert (sim.round.number, sim.roster(), b.worker_group.round) == (2, ["a", "b"], 1)
    return sim, b


def test_a_state_that_was_saved_in_the_round_before_does_not_excuse_a_node_that_leaves() -> None:
    sim, b = sealed_after_an_agreed_stop()
    sim.deliver(replace(b.state(sim.now), leaving="got SIGTERM", offer=None))
    assert sim.round.cause.text == "node b left: got SIGTERM"
    sim.exchange()
    assert sim.roster() == ["a"]


def test_a_state_that_was_saved_in_the_round_before_does_not_excuse_a_node_that_starts_no_workers() -> None:
    sim, b = sealed_after_an_agreed_stop()
    report = b.state(sim.now)
    sim.deliver(replace(report, offer=replace(report.offer, after=sim.round.uid)))
    assert sim.round.cause.text == "node b reported that the round is over"


def test_a_drained_node_leaves_at_once_when_a_hang_breaks_the_round() -> None:
    sim = JobSim("1:2", max_restarts=1)
    a, b = at_calls(sim, a=1, b=1)
    sim.drain(b)
    a.suspects(process_state="T")
    sim.report(a)
    hear_and_report(sim, a, b)
    assert sim.round.cause.kind is CauseKind.WORKER_HUNG
    assert sim.job.nodes[b.uid].leaving is not None


def test_a_job_is_lost_at_once_when_a_loss_lets_its_only_other_node_leave() -> None:
    sim = JobSim("1:2")
    a, b = at_calls(sim, a=1, b=1)
    a.finish()
    sim.report(a)
    sim.drain(a)
    sim.lose(b)
    assert (dict(sim.job.nodes), sim.job.lost_at) == ({}, sim.now)


@pytest.mark.parametrize("first", "abc")
def test_of_several_drained_nodes_the_one_that_began_the_stop_is_named(first: str) -> None:
    sim = JobSim("1:4")
    nodes = {node.name: node for node in at_calls(sim, a=1, b=1, c=1, d=1)}
    for name in dict.fromkeys(first + "abc"):
        sim.drain(nodes[name])
    nodes["d"].fail(sim.now, failure(likely_secondary=True))
    sim.report(nodes["d"])
    assert sim.round.cause.name == first
