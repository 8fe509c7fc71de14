"""When a round is sealed, and with which nodes (Offer, Members first, No overlap, Bounded waits)."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from rendezvousd.common.model import RoundUid, WaitReason, WorkerGroupPhase
from rendezvousd.core.assignment import Waiting
from rendezvousd.core.membership.node import Offer, OfferState, WorkerGroupStatus
from tests.support.job_sim import JobSim, failure

pytestmark = pytest.mark.smoke


def test_last_call_a_first_round_waits_after_the_last_arrival() -> None:
    sim = JobSim("1:3")
    sim.join("a")
    assert sim.explanation == "1 of up to 3 nodes ready, starting in 3 s unless more arrive"
    sim.wait(2)
    (b,) = sim.join("b")
    sim.wait(2)
    assert sim.desired_state(b) == Waiting(WaitReason.GATHERING, 1.0)
    sim.wait(1)
    assert sim.roster() == ["a", "b"]


def test_last_call_a_full_first_round_is_sealed_at_once() -> None:
    sim = JobSim("2")
    sim.join("a", "b")
    assert sim.roster() == ["a", "b"]


def test_bounded_waits_later_arrivals_delay_a_first_round_up_to_the_last_call_limit() -> None:
    sim = JobSim("1:50")
    begun_at = sim.now
    for i in range(20):
        sim.join(f"n{i}")
        if sim.job.running is not None:
            break
        sim.wait(2)
    assert sim.now - begun_at == 30
    assert len(sim.roster()) == 15


def test_bounded_waits_a_node_that_is_never_ready_delays_a_first_round_up_to_the_last_call_limit() -> None:
    sim = JobSim("1:3")
    a, b = sim.start("a", "b")
    b.offer = None
    sim.report(b)
    sim.report(a)
    sim.wait(29)
    assert sim.roster() == []
    sim.wait(1)
    assert sim.roster() == ["a"]


def test_a_node_lost_before_the_seal_is_not_in_the_round() -> None:
    sim = JobSim("1:3")
    a, *_ = sim.join("a", "b")
    sim.kill(a)
    sim.wait(3)
    assert sim.roster() == ["b"]


def test_the_next_round_does_not_wait_for_new_nodes() -> None:
    sim = JobSim("1:4", max_restarts=1)
    a, _b = sim.run("a", "b")
    before = sim.now
    a.fail(sim.now, failure())
    sim.exchange()
    assert sim.roster() == ["a", "b"]
    assert sim.now == before, "there is no last call after a failure"


def test_last_call_too_few_survivors_wait_as_in_a_first_round() -> None:
    sim = JobSim("2:4")
    _a, b = sim.run("a", "b")
    sim.kill(b)
    sim.exchange()
    assert sim.explanation.startswith("1 of 2 nodes joined, 600 s left; round 1 broke because node b was lost")
    sim.wait(100)
    sim.join("c")
    assert sim.roster() == []
    sim.wait(3)
    assert sim.roster() == ["a", "c"]


# ------------------------------------------------------------------------------------------------------- Offer


def test_offer_counts_only_if_it_names_the_last_sealed_round() -> None:
    sim = JobSim("2", max_restarts=1)
    a, b = sim.run("a", "b")
    a.fail(sim.now, failure())
    sim.report(a)
    sim.send(b)
    b.stopped()
    assert b.offer is not None
    b.offer, good = replace(b.offer, after=RoundUid("")), b.offer
    sim.report(b)
    sim.send(a)
    sim.report(a)
    assert sim.roster() == []
    assert sim.explanation.startswith("waiting for b to be ready")
    b.offer = good
    sim.report(b)
    assert sim.roster() == ["a", "b"]


def test_offer_that_was_used_does_not_count_again() -> None:
    sim = JobSim("1:2")
    a, b = sim.start("a", "b")
    sim.report(a)
    sim.report(b)
    assert sim.round.number == 1
    sim.report(a)  # it has not received its assignment yet, and repeats its report
    sim.report(b)
    sim.restart()
    sim.report(a)
    sim.report(b)
    assert sim.roster() == [], "both still have the offers that round 1 was formed from"


def test_offer_after_a_round_promises_that_no_process_of_it_is_alive() -> None:
    """A member that learned of the end before it started any worker does not report how the round ended for it."""
    sim = JobSim("1:2", max_restarts=1)
    a, b = sim.run("a", "b")
    a.fail(sim.now, failure())
    sim.report(a)
    b.worker_group = WorkerGroupStatus(round_uid=sim.round.uid, round=1, phase=WorkerGroupPhase.STARTING)
    b.offer = Offer(offer_id="fresh", after=sim.round.uid, address="b", port=1)
    sim.report(b)
    sim.send(a)
    sim.report(a)
    assert sim.roster() == ["a", "b"]


# ----------------------------------------------------------------------------------------------- Members first


def test_members_first_both_members_keep_their_seats_though_two_spares_wait() -> None:
    sim = JobSim("2", max_restarts=3)
    a, _b, c, d = sim.run("a", "b", "c", "d")
    a.fail(sim.now, failure())
    sim.report(a)
    for spare in (c, d):
        sim.act(spare)
    assert sim.roster() == [], "the fast spares take no seat"
    sim.exchange()
    assert sim.roster() == ["a", "b"]


def test_members_first_a_free_seat_goes_to_the_spare_that_arrived_first() -> None:
    sim = JobSim("2")
    a, *_ = sim.run("a", "b", "c", "d")
    sim.exchange()
    sim.kill(a)
    sim.exchange()
    assert sim.roster() == ["b", "c"]


def test_members_first_a_successor_of_the_same_name_gets_the_seat_of_its_predecessor() -> None:
    sim = JobSim("3")
    _, b, *_ = sim.run("a", "b", "c", "d")
    sim.join("b")
    sim.exchange()
    sim.kill(b)
    sim.exchange()
    assert sim.roster() == ["a", "b", "c"]


def test_members_first_a_lost_spare_breaks_no_round() -> None:
    sim = JobSim("2")
    *_, c = sim.run("a", "b", "c")
    sim.kill(c)
    sim.exchange()
    assert sim.round.number == 1
    assert sim.roster() == ["a", "b"]


# ------------------------------------------------------------------------------------------------------- Quiet


def test_no_overlap_no_round_is_sealed_while_a_member_has_live_workers() -> None:
    sim = JobSim("1:2", max_restarts=1)
    a, b = sim.run("a", "b")
    a.fail(sim.now, failure())
    sim.report(a)
    sim.send(a)
    sim.report(a)
    assert sim.roster() == []
    assert sim.explanation.startswith("waiting for workers to stop on b; round 1 broke because rank 0")
    sim.act(b)
    assert sim.roster() == ["a", "b"]


def test_no_overlap_no_round_is_sealed_while_another_node_has_live_workers() -> None:
    sim = JobSim("1:3", max_restarts=1)
    a, b, c = sim.run("a", "b", "c")
    c.cut_off = True
    sim.wait(5)
    sim.lose(c)
    c.cut_off = False
    sim.report(c)  # it is back, and the workers of round 1 are alive
    sim.act(a)
    sim.act(b)
    assert sim.roster() == []
    assert sim.job.nodes[c.uid].offer_state is OfferState.BUSY
    assert sim.explanation.startswith("waiting for workers to stop on c;")
    sim.act(c)
    assert sorted(sim.roster()) == ["a", "b", "c"]


def test_no_overlap_a_member_that_has_not_reported_its_start_may_have_live_workers() -> None:
    sim = JobSim("1:2")
    a, b = sim.start("a", "b")
    sim.report(a)
    sim.report(b)
    sim.restart()
    assert sim.explanation.startswith("waiting for workers to stop on a, b;")
    sim.act(a)
    sim.wait(30)
    assert sim.roster() == []
    sim.wait(5)
    assert sim.roster() == ["a"], "its stop grace and one lease are over"


def test_no_overlap_the_next_round_waits_for_the_workers_of_a_removed_member() -> None:
    sim = JobSim("1:2")
    _a, b = sim.run("a", "b")
    sim.remove(b)
    sim.act(sim.nodes[0])
    assert sim.roster() == []
    sim.act(b)
    assert sim.roster() == ["a"]
    assert b.exited
    assert b.uid not in sim.job.nodes


# ------------------------------------------------------------------------------------------------ Bounded waits


def test_bounded_waits_a_member_has_its_own_stop_grace_and_one_lease() -> None:
    sim = JobSim("1:2")
    a, _ = sim.run("a", stop_grace_s=1.0) + sim.join("b", stop_grace_s=100.0)
    sim.wait(5)
    sim.exchange()
    assert len(sim.roster()) == 2
    sim.restart()
    sim.act(a)
    sim.wait(104)
    assert sim.roster() == []
    sim.wait(1)
    assert sim.roster() == ["a"]


def test_bounded_waits_a_stopped_node_must_offer_again_within_30_s() -> None:
    sim = JobSim("1:2")
    a, b = sim.run("a", "b")
    sim.restart()
    sim.act(a)
    sim.send(b)
    b.stopped()
    b.offer = None
    sim.report(b)
    assert sim.explanation.startswith("waiting for b to be ready; round 1 broke because alice asked for a restart")
    sim.wait(29)
    assert sim.roster() == []
    sim.wait(1)
    assert sim.roster() == ["a"]


def test_bounded_waits_an_overdue_node_does_not_count_towards_min_nodes() -> None:
    sim = JobSim("2")
    a, b = sim.start("a", "b")
    sim.report(a)
    sim.report(b)
    sim.restart()
    sim.act(a)
    sim.wait(35)
    assert sim.explanation.startswith("1 of 2 nodes joined, 600 s left")


def test_bounded_waits_an_overdue_node_returns_as_a_newcomer() -> None:
    sim = JobSim("1:2")
    a, b = sim.run("a", "b")
    sim.restart()
    sim.act(a)
    sim.wait(35)
    assert sim.roster() == ["a"]
    sim.act(b)
    assert sim.explanation.endswith("1 more node joins in 5 s or later")
    sim.wait(5)
    sim.exchange()
    assert sim.roster() == ["a", "b"]


def test_bounded_waits_a_node_outside_the_round_cannot_delay_a_job_for_ever() -> None:
    sim = JobSim("1:2", max_restarts=1)
    a, c = sim.run("a", "c")
    c.cut_off = True
    sim.wait(5)
    sim.lose(c)
    c.cut_off = False
    sim.report(c)
    sim.act(a)
    sim.wait(34)
    assert sim.roster() == []
    sim.wait(1)
    assert sim.roster() == ["a"]
    sim.report(c)
    assert sim.roster() == ["a"]


def test_offer_ends_with_the_stream_that_made_it() -> None:
    """If a launcher is killed between two rounds, its stream ends before its lease expires."""
    sim = JobSim("2")
    (a,) = sim.join("a")
    sim.die(a)
    sim.break_stream(a)
    sim.join("b")
    assert sim.roster() == []
    sim.wait(1)
    sim.lose(a)
    sim.join("c")
    assert sim.roster() == ["b", "c"]


def test_offer_is_repeated_on_a_new_stream() -> None:
    sim = JobSim("2")
    (a,) = sim.join("a")
    sim.break_stream(a)
    sim.report(a)
    sim.join("b")
    assert sim.roster() == ["a", "b"]
