"""How a job ends, and when its nodes may exit (End, End in two steps, Explain)."""

from __future__ import annotations

import pytest

from rendezvousd.common.exit_codes import DO_NOT_RUN_AGAIN, RUN_AGAIN
from rendezvousd.common.model import Outcome
from rendezvousd.core.machine import wakes_at
from rendezvousd.core.membership.state import Ending
from tests.support.job_sim import JobSim, failure

pytestmark = pytest.mark.smoke


def test_end_a_job_succeeds_when_all_members_of_a_round_succeeded() -> None:
    sim = JobSim("2")
    a, b = sim.run("a", "b")
    a.finish()
    sim.report(a)
    assert sim.job.ending is None
    b.finish()
    sim.report(b)
    assert (sim.ending.outcome, sim.ending.exit_code, sim.ending.cause) == (Outcome.SUCCEEDED, 0, None)
    assert sim.explanation == "the job has succeeded"


def test_end_spares_receive_the_outcome_too() -> None:
    sim = JobSim("1")
    a, b = sim.run("a", "b")
    a.finish()
    sim.exchange()
    assert b.outcome == a.outcome == sim.ending


def test_end_below_min_nodes_the_job_continues_when_a_node_returns() -> None:
    sim = JobSim("2:3")
    _a, b, c = sim.run("a", "b", "c")
    sim.kill(b)
    sim.exchange()
    assert sim.roster() == ["a", "c"]
    sim.kill(c)
    sim.exchange()
    sim.wait(99)
    assert sim.explanation == (
        "1 of 2 nodes joined, 501 s left; round 2 broke because node c was lost: its connection broke"
    )
    sim.join("b")
    sim.wait(3)
    assert sim.roster() == ["a", "b"]


def test_end_below_min_nodes_the_job_fails_at_the_join_timeout_and_names_the_cause() -> None:
    sim = JobSim("2:3", join_s=60)
    a, b = sim.run("a", "b")
    sim.kill(b)
    sim.exchange()
    sim.wait(59)
    assert sim.job.ending is None
    sim.wait(1)
    assert (sim.ending.outcome, sim.ending.exit_code) == (Outcome.FAILED, RUN_AGAIN)
    assert sim.explanation == (
        "the job has failed: 1 of 2 nodes for 60 s (join timeout); the last round broke because node b was lost: "
        "its connection broke"
    )
    sim.exchange()
    assert a.exited


def test_end_a_job_that_never_had_enough_nodes_fails_at_the_join_timeout() -> None:
    sim = JobSim("3", join_s=60)
    sim.join("a", "b")
    assert sim.explanation == "2 of 3 nodes joined, 60 s left"
    sim.wait(60)
    assert sim.explanation == "the job has failed: 2 of 3 nodes for 60 s (join timeout)"


def test_end_a_job_of_one_node_waits_for_another_when_it_is_lost_and_then_fails() -> None:
    sim = JobSim("1")
    (a,) = sim.run("a", submission="s")
    sim.kill(a)
    assert sim.explanation.startswith("0 of 1 node joined, 600 s left; round 1 broke because node a was lost")
    sim.wait(600)
    assert sim.ending.outcome is Outcome.FAILED


def test_end_the_join_timeout_waits_for_the_root_cause() -> None:
    """This holds even if nodes take longer to stop than the job waits for others."""
    sim = JobSim("2", join_s=10, max_restarts=0)
    a, b = sim.run("a", "b")
    sim.kill(b)
    sim.wait(20)
    assert sim.job.ending is None
    assert sim.explanation.startswith("waiting for workers to stop on a")
    sim.act(a)
    assert sim.ending.outcome is Outcome.FAILED


def test_end_in_two_steps_nodes_may_exit_when_all_have_received_the_outcome() -> None:
    sim = JobSim("2")
    a, b = sim.run("a", "b")
    for node in (a, b):
        node.finish()
        sim.report(node)
    assert not sim.may_exit()
    sim.send(a)
    sim.report(a)
    assert not sim.may_exit()
    sim.send(b)
    sim.report(b)
    assert sim.may_exit()
    sim.send(a)
    assert a.exited


def test_end_in_two_steps_nodes_may_exit_after_one_lease() -> None:
    sim = JobSim("2")
    a, b = sim.run("a", "b")
    for node in (a, b):
        node.finish()
        sim.report(node)
    sim.wait(4.9)
    assert not sim.may_exit()
    sim.wait(0.1)
    assert sim.may_exit()


def test_end_in_two_steps_a_lost_node_delays_no_exit() -> None:
    sim = JobSim("2")
    a, b = sim.run("a", "b")
    for node in (a, b):
        node.finish()
        sim.report(node)
    sim.send(a)
    sim.report(a)
    sim.lose(b)
    assert sim.may_exit()


def test_end_the_outcome_never_changes() -> None:
    sim = JobSim("2", max_restarts=0)
    a, b = sim.run("a", "b")
    a.fail(sim.now, failure(exit_code=3))
    sim.report(a)
    sim.act(b)
    first = sim.ending
    assert first.exit_code == 3
    sim.close(success=True)
    sim.kill(b)
    sim.remove(a)
    sim.restart()
    assert (sim.ending.outcome, sim.ending.cause) == (first.outcome, first.cause)


def test_end_an_operator_closes_the_job() -> None:
    sim = JobSim("2")
    a, b = sim.run("a", "b")
    sim.close()
    assert (sim.ending.outcome, sim.ending.exit_code) == (Outcome.CLOSED, DO_NOT_RUN_AGAIN)
    assert sim.explanation == "the job was closed: alice closed the job"
    sim.exchange()
    assert a.exited
    assert b.exited


def test_end_nodes_that_return_after_the_end_receive_the_outcome() -> None:
    sim = JobSim("2")
    a, b = sim.run("a", "b")
    a.cut_off = True
    b.cut_off = True
    sim.lose(a)
    sim.lose(b)
    sim.wait(600)
    assert sim.ending.outcome is Outcome.FAILED
    a.cut_off = False
    sim.report(a)
    assert isinstance(sim.desired_state(a), Ending)
    sim.act(a)
    sim.act(a)
    assert a.exited


# ----------------------------------------------------------------------------------------------------- Explain


def test_explain_names_the_first_nodes_by_arrival_and_counts_the_others() -> None:
    sim = JobSim("5")
    sim.run(*"edcba")
    sim.restart()
    assert sim.explanation == (
        "waiting for workers to stop on e, d, c and 2 more; round 1 broke because alice asked for a restart (not "
        "final yet)"
    )


def test_explain_a_lost_member_does_not_hide_the_nodes_that_the_job_waits_for() -> None:
    sim = JobSim("1:2")
    a, b = sim.start("a", "b")
    sim.report(a)
    sim.report(b)
    sim.lose(b)
    assert sim.explanation.startswith("waiting for workers to stop on a; round 1 broke because node b was lost")


def test_explain_counts_down() -> None:
    sim = JobSim("2:4")
    sim.join("a", "b")
    assert sim.explanation == "2 of up to 4 nodes ready, starting in 3 s unless more arrive"
    sim.wait(1)
    assert sim.explanation == "2 of up to 4 nodes ready, starting in 2 s unless more arrive"


def test_a_job_that_only_events_can_change_needs_no_timer() -> None:
    sim = JobSim("1")
    sim.run("a")
    assert wakes_at(sim.job) is None
