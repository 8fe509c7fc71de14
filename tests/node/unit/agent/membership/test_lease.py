"""A node whose workers end with their lease, and a node that gives up its daemon."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from rdzv.node.agent.facts import (
    DaemonAway,
    DesiredStateReceived,
    Fact,
    LeaseEnds,
    LinkClosed,
    MasterReached,
    TimePassed,
)
from rdzv.node.agent.membership.lease import UNANSWERED_MAX, SentHeartbeats, WorkerLease
from rdzv.node.agent.model import DesiredState, LoopPhase
from rdzv.node.agent.orders import Exit, KillNow, LogLine, OpenStore, Order, SendReport, Spawn, Stop, Topic
from rdzv.node.agent.step import lease_ends_at, report, wakes_at, watchdog_ends_at
from rendezvousd.common.exit_codes import RUN_AGAIN
from rendezvousd.common.model import WorkerGroupPhase
from tests.node.unit.agent.agent_node import GATHERING, LEASE_S, AgentSim, none, only

pytestmark = pytest.mark.smoke

DEALT_AT = 5000.0  # on another clock than the agent's `now`
TERM_AT = DEALT_AT + LEASE_S * 3 / 4
KILL_AT = DEALT_AT + LEASE_S - 0.2


class Fenced(AgentSim):
    """A node that receives replies to the messages that it sent at `sent_at`."""

    def __init__(self) -> None:
        super().__init__()
        self.sent_at: float | None = DEALT_AT
        self.agent = replace(self.agent, config=replace(self.agent.config, has_worker_lease=True))

    def receive(self, fact: Fact) -> list[Order]:
        if isinstance(fact, DesiredStateReceived):
            fact = DesiredStateReceived(desired_state=replace(fact.desired_state, sent_at=self.sent_at))
        return super().receive(fact)

    def answered(self, sent_at: float, valid: str = "r1", lease_s: float = LEASE_S) -> list[Order]:
        """Receive a reply to a heartbeat that changes nothing else."""
        self.sent_at = sent_at
        desired_state = self.agent.desired_state
        assert isinstance(desired_state, DesiredState)
        return self.receive(
            DesiredStateReceived(desired_state=replace(desired_state, active_round_uid=valid, lease_s=lease_s))
        )

    def phase(self) -> WorkerGroupPhase:
        """As a daemon sends it."""
        worker_group = report(self.agent).worker_group
        assert worker_group is not None
        return worker_group.phase

    def lease_ends(self, left_s: float, late_s: float = 0.0) -> list[Order]:
        return self.receive(LeaseEnds(round_uid=self.worker_group.round_uid, late_s=late_s, left_s=left_s))


# ------------------------------------------------------------------------------------------------ the arithmetic


def test_a_reply_renews_the_lease_from_when_the_heartbeat_was_sent_and_for_its_round_only() -> None:
    lease = WorkerLease(round_uid="r1").renewed("r1", 100.0, 8.0)
    assert (lease.until, lease.term_at(grace_s=30.0), lease.term_at(grace_s=0.5)) == (108.0, 106.0, 107.5)
    assert lease.renewed("r2", 200.0, 8.0) is lease
    assert lease.renewed("", 200.0, 8.0) is lease
    assert lease.renewed("r1", 99.0, 8.0) is lease, "a late reply shortens no lease"
    assert lease.renewed("r1", 101.0, 6.0) is lease, "nor does a shorter lease"
    assert lease.renewed("r1", 101.0, 8.0).until == 109.0
    assert lease.term_at(30.0) < lease.kill_at() < lease.until


def test_the_node_knows_when_the_confirmed_heartbeat_was_sent() -> None:
    sendings = SentHeartbeats()
    assert sendings.answered(0) is None
    for seq in range(1, 5):
        sendings.sent(seq, 10.0 * seq)
    assert sendings.answered(2) == 20.0
    assert sendings.answered(2) == 20.0, "sent once more, between two heartbeats"
    assert sendings.answered(4) == 40.0
    for seq in range(5, 6 + UNANSWERED_MAX):
        sendings.sent(seq, 10.0 * seq)
    assert sendings.answered(5) == 40.0, "forgotten: as old as the last known one"
    assert sendings.answered(6) == 60.0


# ------------------------------------------------------------------------------------------------ the node


def test_workers_stop_before_the_lease_ends_and_the_node_prints_why_and_offers_again() -> None:
    node = Fenced().running()
    assert lease_ends_at(node.agent) == TERM_AT
    node.receive(DaemonAway(text="head: silent for 2.2 s"))
    orders = node.lease_ends(left_s=1.0)
    assert only(orders, Stop).grace_s == 1.0
    line = only(orders, LogLine)
    assert line.topic is Topic.WARN
    assert line.text.splitlines() == [
        "round 1 is over on this node: the lease of 5 s has ended",
        "  head: silent for 2.2 s",
    ]
    assert node.phase() is WorkerGroupPhase.STOPPING
    assert lease_ends_at(node.agent) == KILL_AT
    node.ended(0, signal=15)
    node.ended(1, signal=9)
    assert OpenStore("n-2") in node.gone()
    assert node.phase() is WorkerGroupPhase.LEASE_EXPIRED
    assert not node.worker_group.failures
    assert lease_ends_at(node.agent) is None
    sent = only(node.opened(), SendReport).report
    assert sent.offer is not None
    assert sent.offer.after == "r1"


def test_replies_renew_the_lease_and_print_nothing() -> None:
    node = Fenced().running()
    assert none(node.answered(DEALT_AT + 3.0), SendReport)
    assert lease_ends_at(node.agent) == TERM_AT + 3.0
    node.answered(DEALT_AT + 9.0, valid="")
    assert node.phase() is WorkerGroupPhase.STOPPING
    assert lease_ends_at(node.agent) == KILL_AT + 3.0, (
        "its round was not named, so the workers that are being stopped keep their lease"
    )


def test_a_reply_after_the_stop_has_begun_comes_too_late() -> None:
    node = Fenced().running()
    node.lease_ends(left_s=1.0)
    node.answered(DEALT_AT + 4.0)
    assert node.phase() is WorkerGroupPhase.STOPPING
    node.gone()
    assert node.phase() is WorkerGroupPhase.LEASE_EXPIRED
    assert node.agent.offer is not None
    assert node.agent.offer.after == "r1"


def test_the_end_of_the_lease_cuts_a_stop_short() -> None:
    node = Fenced().running()
    assert only(node.desired_state(GATHERING, watermark=1), Stop).grace_s == 30.0
    assert none(node.lease_ends(left_s=1.0), Stop, KillNow)
    assert node.lease_ends(left_s=0.0) == [KillNow()]
    assert lease_ends_at(node.agent) is None, "everything was printed before"
    node.gone()
    assert node.phase() is WorkerGroupPhase.STOPPED, "the stop had been requested"


def test_no_worker_starts_after_the_lease_has_ended() -> None:
    node = Fenced()
    node.opened()
    node.seat(1, master=False)
    node.lease_ends(left_s=0.0)
    assert node.phase() is WorkerGroupPhase.LEASE_EXPIRED
    assert none(node.receive(MasterReached(round_uid="r1")), Spawn)


def test_workers_killed_by_the_watchdog_are_no_failure_even_if_it_is_noticed_late() -> None:
    node = Fenced().running()
    node.now += 100
    node.lease_ends(left_s=0.0, late_s=99.0)
    node.ended(0, signal=9, at=node.now - 90)
    node.ended(1, signal=9, at=node.now - 90)
    node.gone()
    assert (node.phase(), node.worker_group.failures) == (WorkerGroupPhase.LEASE_EXPIRED, ())


def test_workers_that_wait_for_the_next_round_live_as_long_as_any_reply_lets_them() -> None:
    node = Fenced().running()
    node.agent = node.agent.with_inprocess(loops={0: LoopPhase.OUT})
    assert watchdog_ends_at(node.agent) == DEALT_AT + LEASE_S
    node.answered(DEALT_AT + 3.0, valid="")
    node.gone()
    assert watchdog_ends_at(node.agent) == DEALT_AT + 3.0 + LEASE_S
    node.answered(DEALT_AT + 4.0, valid="")
    assert watchdog_ends_at(node.agent) == DEALT_AT + 4.0 + LEASE_S
    node.receive(LinkClosed(local_rank=0))
    assert watchdog_ends_at(node.agent) is None


def test_a_node_without_on_daemon_loss_stop_has_no_lease() -> None:
    node = AgentSim().running()
    assert node.agent.worker_lease is None
    assert lease_ends_at(node.agent) is None


# ------------------------------------------------------------------------------------------------ giving up


def patient(timeout_s: float) -> AgentSim:
    node = AgentSim()
    node.agent = replace(node.agent, config=replace(node.agent.config, daemon_loss_timeout_s=timeout_s))
    return node


def test_a_node_leaves_when_its_daemon_has_been_away_for_too_long() -> None:
    node = patient(20.0).running()
    node.receive(DaemonAway(text="connection refused"))
    node.now += 5.0
    (line,) = node.receive(DaemonAway(text="connection refused"))
    assert line == LogLine(Topic.WARN, "no daemon, training continues for at most 20 s: connection refused")
    assert wakes_at(node.agent) == node.now + 15.0
    node.now += 15.0
    assert only(node.receive(TimePassed()), Stop).grace_s == 30.0
    end = only(node.gone(), Exit)
    assert end.code == RUN_AGAIN
    assert "no daemon at head:29400 for 20 s (daemon_loss_timeout; last error: connection refused)" in end.text


def test_a_node_stays_when_its_daemon_returns_in_time() -> None:
    node = patient(20.0).running()
    node.receive(DaemonAway(text="connection refused"))
    node.now += 19.0
    assert node.agent.desired_state is not None
    node.receive(DesiredStateReceived(desired_state=node.agent.desired_state))
    node.now += 5.0
    assert none(node.receive(TimePassed()), Stop, Exit)
    assert wakes_at(node.agent) is None


def test_finished_nodes_and_nodes_without_a_first_reply_have_their_own_timeouts() -> None:
    fresh = patient(20.0)
    assert wakes_at(fresh.agent) == fresh.now + 600
    done = patient(20.0).running()
    done.ended(0)
    done.ended(1)
    done.gone()
    done.receive(DaemonAway(text="connection refused"))
    assert wakes_at(done.agent) == done.now + 600
