"""Why a round broke, and what it costs (Root cause, Charge, Success is kept, Leaving is a state)."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from rendezvousd.common.exit_codes import DO_NOT_RUN_AGAIN
from rendezvousd.common.model import Outcome, WaitReason, WorkerGroupPhase
from rendezvousd.core.assignment import Waiting
from rendezvousd.core.membership.cause import CauseKind
from rendezvousd.core.membership.node import WorkerGroupStatus
from tests.daemon.unit.core.stories import cause, stop
from tests.support.job_sim import JobSim, failure

pytestmark = pytest.mark.smoke


def test_root_cause_the_first_failure_breaks_the_round_for_good() -> None:
    sim = JobSim("2", max_restarts=1)
    a, b = sim.run("a", "b")
    a.fail(sim.now, failure(rank=0, exit_code=3), alive=1)
    sim.report(a)
    assert sim.job.running is None
    assert isinstance(sim.desired_state(b), Waiting)
    assert cause(sim).text == "rank 0 on a exited with code 3"


def test_root_cause_is_provisional_until_the_end_of_every_member_is_known() -> None:
    sim = JobSim("1:2", max_restarts=1)
    a, b = sim.run("a", "b")
    a.fail(sim.now, failure())
    sim.report(a)
    assert "(not final yet)" in sim.explanation
    assert sim.job.watermark.restarts_used == 0
    b.cut_off = True
    sim.wait(5)
    sim.lose(b, silent_s=6)
    assert sim.job.watermark.restarts_used in (0, 1)
    assert "(not final yet)" not in sim.explanation


@pytest.mark.parametrize("first", [True, False])
def test_root_cause_a_failure_that_no_retry_can_cure_ends_the_job_whatever_its_budget(first: bool) -> None:
    """This holds even if the failure of a peer arrives first, because another try would end in the same way."""
    sim = JobSim("2", max_restarts=9)
    a, b = sim.run("a", "b")
    if not first:
        b.fail(sim.now, failure(rank=1, exit_code=1))
        sim.report(b)
        sim.wait(0.1)
    a.fail(sim.now, failure(rank=0, exit_code=64, kind="no-retry"))
    sim.report(a)
    stop(sim, b)
    ending = sim.job.ending
    assert ending is not None
    assert (ending.outcome, ending.exit_code) == (Outcome.FAILED, DO_NOT_RUN_AGAIN)
    assert ending.cause is not None
    assert ending.cause.text.endswith("exited with code 64 (--no-retry-exit-codes)")
    assert sim.job.watermark.restarts_used == 0


def test_root_cause_names_a_worker_that_was_killed_for_lack_of_memory() -> None:
    sim = JobSim("1", max_restarts=0)
    (a,) = sim.run("a")
    a.fail(sim.now, failure(rank=0, exit_code=0, signal=9, kind="oom"))
    sim.report(a)
    assert "was killed: out of memory" in cause(sim).text


def test_root_cause_a_lost_node_outranks_failures_that_came_after_its_last_message() -> None:
    """A collective fails faster than a lease expires. The failed peer of a dead host is not the cause, and uses no
    restart."""
    sim = JobSim("1:2", max_restarts=0)
    a, b = sim.run("a", "b")
    sim.die(a)
    sim.wait(0.01)
    b.fail(sim.now, failure(rank=1))
    sim.report(b)
    assert cause(sim).kind is CauseKind.WORKER_FAILED
    sim.wait(1)
    sim.lose(a, silent_s=1.01)
    sim.exchange()
    assert sim.roster() == ["b"]
    assert sim.job.watermark.restarts_used == 0
    assert sim.job.last_cause is not None
    assert sim.job.last_cause.kind is CauseKind.NODE_LOST


def test_root_cause_a_failure_before_the_loss_is_the_cause() -> None:
    sim = JobSim("1:2", max_restarts=1)
    a, b = sim.run("a", "b")
    a.fail(sim.now, failure(), alive=1)
    sim.report(a)
    sim.wait(3)
    sim.lose(a, silent_s=3)
    stop(sim, b)
    assert sim.job.watermark.restarts_used == 1


def test_root_cause_a_failure_and_the_loss_of_the_same_node_at_the_same_time_is_a_failure() -> None:
    sim = JobSim("1:2", max_restarts=1)
    a, b = sim.run("a", "b")
    sim.wait(60)
    a.fail(sim.now, failure(signal=9), alive=1)
    sim.report(a)
    sim.lose(a, silent_s=0)
    stop(sim, b)
    assert sim.job.watermark.restarts_used == 1


def test_root_cause_of_several_failures_is_the_earliest_by_arrival_minus_age() -> None:
    sim = JobSim("2", max_restarts=0)
    a, b = sim.run("a", "b")
    sim.wait(60)
    a.fail(sim.now, failure(rank=0, exit_code=5))
    sim.report(a)
    sim.wait(1)
    b.fail(sim.now, failure(rank=1, exit_code=7, age_s=1.5))
    sim.report(b)
    assert sim.ending.exit_code == 7
    assert sim.ending.cause is not None
    assert sim.ending.cause.name == "b"


def test_root_cause_secondary_failures_of_a_broken_collective_come_last() -> None:
    sim = JobSim("2", max_restarts=0)
    a, b = sim.run("a", "b")
    a.fail(sim.now, failure(rank=0, exit_code=1, likely_secondary=True))
    sim.report(a)
    sim.wait(2)
    b.fail(sim.now, failure(rank=1, exit_code=9))
    sim.report(b)
    assert sim.ending.exit_code == 9


@pytest.mark.parametrize(("secondary", "why"), [(True, ": a peer had finished"), (False, "")])
def test_root_cause_can_be_a_node_that_has_finished_too_early(secondary: bool, why: str) -> None:
    sim = JobSim("2", max_restarts=0)
    a, b = sim.run("a", "b")
    a.finish()
    sim.report(a)
    b.fail(sim.now, failure(rank=1, exit_code=1, likely_secondary=secondary))
    sim.report(b)
    assert cause(sim).text == f"rank 1 on b exited with code 1{why}"


def test_a_victim_is_told_that_a_peer_on_its_node_has_finished_just_after_it() -> None:
    sim = JobSim("1", max_restarts=0)
    (a,) = sim.run("a", slots=2)
    victim = failure(rank=1, exit_code=1, likely_secondary=True)
    for kind, alive in (("", True), ("alone", False)):
        a.worker_group = WorkerGroupStatus(
            round_uid=sim.round.uid,
            round=1,
            phase=WorkerGroupPhase.FAILED,
            alive=alive,
            failures=(replace(victim, kind=kind),),
        )
        sim.report(a)
    assert sim.ending.cause.text == "rank 1 on a exited with code 1: a peer had finished"


def test_root_cause_can_be_a_node_that_reports_a_failure_without_details() -> None:
    sim = JobSim("2", max_restarts=1)
    a, b = sim.run("a", "b")
    a.worker_group = WorkerGroupStatus(round_uid=sim.round.uid, round=1, phase=WorkerGroupPhase.FAILED)
    sim.report(a)
    stop(sim, a, b)
    assert sim.job.watermark.restarts_used == 1


def test_root_cause_workers_that_stopped_without_a_request_break_the_round() -> None:
    sim = JobSim("2")
    a, b = sim.run("a", "b")
    a.worker_group = WorkerGroupStatus(round_uid=sim.round.uid, round=1, phase=WorkerGroupPhase.LEASE_EXPIRED)
    sim.report(a)
    assert cause(sim).text == "node a stopped its workers because it reached no daemon"
    stop(sim, a, b)
    assert sim.roster() == ["a", "b"]
    assert sim.job.watermark.restarts_used == 0


# ------------------------------------------------------------------------------------------------------ Charge


def test_charge_a_failure_uses_one_restart_of_the_whole_job() -> None:
    sim = JobSim("2", max_restarts=3)
    a, b = sim.run("a", "b")
    for used, culprit in enumerate([a, b, a], start=1):
        sim.wait(60)
        culprit.fail(sim.now, failure())
        sim.exchange()
        assert sim.job.watermark.restarts_used == used
        assert sim.round.restart_count == used
    b.fail(sim.now, failure(rank=1, exit_code=3))
    sim.exchange()
    assert sim.ending.outcome is Outcome.FAILED
    assert sim.ending.exit_code == 3
    assert a.outcome == b.outcome


def test_charge_a_round_uses_one_restart_even_if_all_nodes_fail() -> None:
    sim = JobSim("3", max_restarts=2)
    for node in sim.run("a", "b", "c"):
        node.fail(sim.now, failure())
    sim.exchange()
    assert sim.job.watermark.restarts_used == 1
    assert sim.roster() == ["a", "b", "c"]


def test_charge_a_failure_that_is_reported_again_in_the_next_round_changes_nothing() -> None:
    sim = JobSim("2", max_restarts=2)
    a, b = sim.run("a", "b")
    a.fail(sim.now, failure())
    reported = a.state(sim.now)
    sim.deliver(reported)
    stop(sim, a, b)
    assert sim.round.number == 2
    sim.deliver(reported)
    assert sim.round.number == 2
    assert sim.roster() == ["a", "b"]


def test_charge_without_restarts_the_first_failure_ends_the_job() -> None:
    sim = JobSim("1", max_restarts=0)
    (a,) = sim.run("a")
    a.fail(sim.now, failure(signal=11))
    sim.report(a)
    assert sim.ending.exit_code == 128 + 11
    assert sim.explanation == "the job has failed: rank 0 on a was killed by SIGSEGV"


@pytest.mark.parametrize("how", ["lost", "left", "removed", "asked", "grown", "network", "store"])
def test_charge_only_failures_use_a_restart(how: str) -> None:
    sim = JobSim("1:3", max_restarts=0)
    a, b = sim.run("a", "b")
    match how:
        case "lost":
            sim.kill(b)
        case "left":
            b.leave("got SIGTERM")
        case "removed":
            sim.remove(b)
        case "asked":
            sim.restart()
        case "grown":
            sim.join("c")
            sim.wait(5)
        case "network":
            b.worker_group = WorkerGroupStatus(round_uid=sim.round.uid, round=1, phase=WorkerGroupPhase.STARTING)
            b.cannot_reach_master()
        case _:
            a.store_dies()
    sim.exchange()
    assert sim.round.number == 2
    assert sim.job.running is not None
    assert sim.job.watermark.restarts_used == 0


def test_an_operator_restarts_all_workers() -> None:
    sim = JobSim("2")
    sim.run("a", "b")
    sim.restart(by="alice", reason="new data")
    assert cause(sim).text == "alice asked for a restart: new data"
    sim.exchange()
    assert sim.round.number == 2
    sim.restart()
    sim.restart()
    sim.exchange()
    assert sim.round.number == 3, "two requests cause one restart"


# ------------------------------------------------------------------------------------------------ Success is kept


def test_success_is_kept_when_the_launcher_of_a_finished_node_is_terminated() -> None:
    sim = JobSim("2")
    a, b = sim.run("a", "b")
    a.finish()
    sim.report(a)
    sim.wait(20)
    a.leave("got SIGTERM")
    sim.report(a)
    assert sim.roster() == ["a", "b"]
    assert sim.explanation == "round 1 runs: 2 nodes, 2 ranks; 1 of 2 nodes have finished"
    b.finish()
    sim.report(b)
    assert sim.ending.outcome is Outcome.SUCCEEDED


def test_success_is_kept_when_a_finished_node_is_lost() -> None:
    sim = JobSim("2")
    a, b = sim.run("a", "b")
    a.finish()
    sim.report(a)
    sim.kill(a)
    b.finish()
    sim.report(b)
    assert sim.ending.outcome is Outcome.SUCCEEDED


def test_success_is_kept_and_no_further_node_is_let_in() -> None:
    sim = JobSim("1:3")
    a, _b = sim.run("a", "b")
    a.finish()
    sim.report(a)
    (c,) = sim.join("c")
    sim.wait(3600)
    assert sim.round.number == 1
    assert sim.desired_state(c) == Waiting(WaitReason.SPARE, None)


def test_success_is_kept_only_until_the_round_breaks_for_another_reason() -> None:
    sim = JobSim("2", max_restarts=1)
    a, b = sim.run("a", "b")
    a.finish()
    sim.report(a)
    b.fail(sim.now, failure())
    sim.report(b)
    sim.exchange()
    assert sim.roster() == ["a", "b"], "it runs again"
    assert a.worker_group is not None
    assert a.worker_group.phase is WorkerGroupPhase.RUNNING


def test_exit_code_0_after_a_requested_stop_is_no_success() -> None:
    sim = JobSim("2")
    a, b = sim.run("a", "b")
    sim.restart()
    for node in (a, b):
        node.finish()
        sim.report(node)
    assert sim.job.ending is None
    sim.exchange()
    assert sim.round.number == 2


# ------------------------------------------------------------------------------------------- Leaving is a state


def test_leaving_frees_the_seat_at_once_but_the_next_round_waits_for_the_workers() -> None:
    sim = JobSim("2")
    a, b, c = sim.run("a", "b", "c")
    sim.exchange()
    a.leave("got SIGTERM")
    sim.report(a)
    assert cause(sim).text == "node a left: got SIGTERM"
    for node in (b, c):
        sim.act(node)
    assert sim.roster() == []
    a.stopped()
    sim.report(a)
    assert sim.roster() == ["b", "c"]


def test_leaving_may_be_reported_together_with_the_stop() -> None:
    sim = JobSim("1:2")
    a, b = sim.run("a", "b")
    a.leave("got SIGTERM")
    a.stopped()
    sim.report(a)
    assert cause(sim).kind is CauseKind.NODE_LEFT
    stop(sim, b)
    assert sim.roster() == ["b"]


def test_a_removed_node_is_in_no_later_round() -> None:
    sim = JobSim("1:2")
    _a, b = sim.run("a", "b")
    sim.remove(b, by="alice", reason="bad GPU")
    assert cause(sim).text == "node b was removed by alice: bad GPU"
    sim.exchange()
    assert sim.roster() == ["a"]
    sim.report(b)
    sim.wait(60)
    assert sim.roster() == ["a"]


def test_root_cause_can_be_a_lost_bootstrap_store() -> None:
    sim = JobSim("2", max_restarts=0)
    a, b = sim.run("a", "b")
    a.store_dies()
    sim.report(a)
    assert cause(sim).kind is CauseKind.STORE_LOST
    b.fail(sim.now + 0.1, failure(rank=1, likely_secondary=True))
    sim.report(b)
    stop(sim, a)
    sim.exchange()
    assert sim.roster() == ["a", "b"]
