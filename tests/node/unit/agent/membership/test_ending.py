"""How a node ends, and what it does without a daemon."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from rdzv.node.agent.facts import DaemonAway, DaemonRefused, DesiredStateReceived, LeaveRequested, TimePassed
from rdzv.node.agent.model import Cause, Ended, Removed, Waiting
from rdzv.node.agent.orders import Exit, KillNow, LogLine, ReachMaster, SendReport, Spawn, Stop, Topic
from rdzv.node.agent.step import Agent, report, wakes_at
from rendezvousd.common.exit_codes import RUN_AGAIN, USAGE
from rendezvousd.common.model import JobWatermark, Outcome, WaitReason, WorkerGroupPhase
from tests.node.unit.agent.agent_node import LEASE_S, AgentSim, none, only

pytestmark = pytest.mark.smoke

# ------------------------------------------------------------------------------------------------ the end


def test_a_node_confirms_the_outcome_and_exits_when_it_may() -> None:
    node = AgentSim().running()
    node.ended(0)
    node.ended(1)
    node.gone()
    success = Ended(outcome=Outcome.SUCCEEDED, exit_code=0)
    orders = node.desired_state(success, watermark=1)
    assert only(orders, SendReport).report.outcome_seen == "j"
    assert none(orders, Exit)
    assert wakes_at(node.agent) == node.now + LEASE_S
    assert only(node.desired_state(replace(success, may_exit=True), watermark=1), Exit).code == 0
    assert node.receive(TimePassed()) == []


def test_a_node_exits_with_the_outcome_after_a_lease_without_a_reply() -> None:
    node = AgentSim().running()
    cause = Cause(kind="WORKER_FAILED", text="rank 3 failed")
    node.desired_state(Ended(outcome=Outcome.FAILED, exit_code=9, cause=cause), watermark=1)
    node.gone()
    node.now += LEASE_S
    exit_ = only(node.receive(TimePassed()), Exit)
    assert (exit_.code, exit_.cause) == (9, cause)


def test_an_ended_node_waits_for_its_workers_without_a_timer_and_takes_no_seat() -> None:
    node = AgentSim().running()
    node.desired_state(Ended(outcome=Outcome.CLOSED, exit_code=1), watermark=1)
    node.now += 2 * LEASE_S
    assert none(node.receive(TimePassed()), Exit)
    assert wakes_at(node.agent) is None
    assert none(node.seat(2, term="t2"), ReachMaster, Spawn)
    orders = node.gone()
    assert none(orders, ReachMaster, Spawn)
    assert only(orders, Exit).code == 1


def test_a_removed_node_stops_and_prints_who_removed_it() -> None:
    node = AgentSim().running()
    only(node.desired_state(Removed(by="operator", reason="maintenance", exit_code=1)), Stop)
    exit_ = only(node.gone(), Exit)
    assert exit_.code == 1
    assert "operator" in exit_.text
    assert "maintenance" in exit_.text


def test_a_signal_is_passed_on_and_the_node_leaves_and_a_second_signal_skips_the_grace() -> None:
    node = AgentSim().running()
    orders = node.receive(LeaveRequested(signal=2, reason="SIGINT"))
    assert only(orders, SendReport).report.leaving == "SIGINT"
    assert only(orders, Stop).signal == 2
    assert node.receive(LeaveRequested(signal=2, reason="SIGINT")) == [KillNow()]
    node.desired_state(Removed(by="itself", reason="left", exit_code=0))
    exit_ = only(node.gone(), Exit)
    assert exit_.code == 130
    assert exit_.flush_s > 0


def test_a_finished_node_that_is_terminated_leaves() -> None:
    node = AgentSim().running()
    node.ended(0)
    node.ended(1)
    node.gone()
    orders = node.receive(LeaveRequested(signal=15, reason="SIGTERM"))
    assert only(orders, SendReport).report.worker_group.phase is WorkerGroupPhase.SUCCEEDED  # type: ignore[union-attr]
    assert only(orders, Exit).code == 143


def test_a_refused_node_prints_the_reason_of_the_daemon() -> None:
    node = AgentSim()
    exit_ = only(node.receive(DaemonRefused(text="nnodes 1:4 here, 2:2 there")), Exit)
    assert exit_.code == USAGE
    assert "nnodes 1:4 here, 2:2 there" in exit_.text


# ------------------------------------------------------------------------------------------------ without a daemon


def test_a_node_without_any_reply_gives_up_at_the_join_timeout() -> None:
    node = AgentSim()
    assert wakes_at(node.agent) == 700
    node.now += 10
    assert only(node.receive(DaemonAway(text="connection refused")), LogLine).topic is Topic.WAIT
    node.now = 700.0
    exit_ = only(node.receive(TimePassed()), Exit)
    assert exit_.code == RUN_AGAIN
    for word in ("head:29400", "600 s", "connection refused", "port is open"):
        assert word in exit_.text


def test_training_continues_without_a_daemon_and_both_its_loss_and_return_are_printed_once() -> None:
    node = AgentSim().running()
    assert none(node.receive(DaemonAway(text="stream broke")), LogLine), "it may return at once"
    node.now += 5
    assert only(node.receive(DaemonAway(text="stream broke")), LogLine).topic is Topic.WARN
    node.now += 5000
    assert node.receive(DaemonAway(text="stream broke")) == []
    assert wakes_at(node.agent) is None
    assert only(node.seat(1), LogLine).topic is Topic.NEWS
    assert none(node.orders, Stop, Exit)


def test_a_node_without_a_daemon_whose_workers_fail_exits_with_their_code() -> None:
    node = AgentSim().running()
    node.receive(DaemonAway(text="stream broke"))
    node.now += 5000
    node.ended(0, 0, signal=9)
    node.gone()
    assert wakes_at(node.agent) == node.now + 600
    node.now += 600
    assert only(node.receive(TimePassed()), Exit).code == 137


@pytest.mark.parametrize("is_daemon_first", [True, False])
def test_a_node_without_a_daemon_names_its_dead_worker_at_once_and_once(is_daemon_first: bool) -> None:
    node = AgentSim().running()
    faults = [lambda: node.receive(DaemonAway(text="stream broke")), lambda: node.ended(1, 0, signal=9)]
    first, second = faults if is_daemon_first else reversed(faults)
    assert none(first(), LogLine)
    assert only(second(), LogLine).text.endswith("was killed by signal 9; a restart needs a daemon")
    assert none(node.gone(), LogLine)


def test_the_only_member_succeeds_without_a_daemon() -> None:
    node = AgentSim()
    node.opened()
    node.desired_state(replace(node.assignment(1), group_size=1), valid="r1", watermark=1)
    node.receive(DaemonAway(text="stream broke"))
    node.now += 5000
    node.ended(0)
    node.ended(1)
    node.gone()
    node.now += 60
    assert only(node.receive(TimePassed()), Exit).code == 0


def test_agent_is_a_value() -> None:
    node = AgentSim()
    before = node.agent
    node.opened()
    assert before.offer is not None
    assert before.offer.port is None
    assert isinstance(before, Agent)


def test_the_watermark_of_a_job_that_was_replaced_by_an_older_one_is_forgotten() -> None:
    node = AgentSim()
    node.desired_state(Waiting(reason=WaitReason.SPARE), valid="r1", watermark=1)
    desired_state = node.agent.desired_state
    assert desired_state is not None
    older = JobWatermark(job_uid="older", round=1, round_uid="q1", group_size=2)
    node.receive(
        DesiredStateReceived(
            desired_state=replace(desired_state, revision=9, job_uid="older", active_round_uid="q1", watermark=older)
        )
    )
    assert report(node.agent).watermark == older
