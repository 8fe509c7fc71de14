"""How long a node counts as alive without a report."""

from __future__ import annotations

from types import SimpleNamespace
from typing import cast

import pytest

from rendezvousd.core.membership.lease_math import pace
from rendezvousd.core.membership.node import NodeUid
from rendezvousd.core.settings import Timing
from rendezvousd.engine.delivery import ABSENT
from rendezvousd.engine.node_leases import ANSWER_MAX_S, NodeLease, NodeLeases, Stream

pytestmark = pytest.mark.smoke

TIMING = Timing()
HEARTBEAT_S = TIMING.heartbeat_s


def test_a_shorter_lease_applies_from_the_next_report() -> None:
    row = NodeLease("job", NodeUid("a"), ABSENT, 0.0, lease_s=50.0)
    row.record_sent(1, 5.0, now=0.0)
    assert row.deadline(TIMING) == 50.0, "it may not have received the shorter one"
    row.record_confirmed(1, now=1.0)
    row.alive_at = row.reported_at = 1.0
    row.record_sent(2, 60.0, now=1.0)
    assert row.deadline(TIMING) == 61.0


def lease(uid: str = "a") -> NodeLease:
    return NodeLease("job", NodeUid(uid), ABSENT, 0.0, lease_s=5.0)


def test_a_node_is_not_lost_while_news_come_faster_than_its_replies() -> None:
    """Each desired state is on its way when the node confirms the one before."""
    row = lease()
    for revision in range(1, 60):
        row.record_sent(revision, 5.0, now=revision / 5)
        row.alive_at = row.reported_at = now = revision / 5 + 0.1
        row.record_confirmed(revision - 1, now)
        assert row.deadline(TIMING) > now + 4.0


def test_late_answer_a_node_that_left_because_of_it_keeps_its_lease() -> None:
    row = lease()
    row.record_unanswered(1.0)
    row.record_stream_ended(HEARTBEAT_S, 2.2)
    assert row.deadline(TIMING) == 2.2 + 5.0


def test_late_answer_it_may_cross_the_end_of_the_stream() -> None:
    row = lease()
    row.record_unanswered(1.0)
    row.record_answered(HEARTBEAT_S, 2.1)
    row.record_unanswered(2.1)
    row.record_answered(HEARTBEAT_S, 2.1)  # its next heartbeat crossed the late answer
    row.record_stream_ended(HEARTBEAT_S, 2.3)
    assert row.deadline(TIMING) == 2.3 + 5.0


def test_a_node_that_was_answered_in_time_has_only_the_reconnect_grace() -> None:
    for answered in (True, False):
        row = lease()
        row.record_unanswered(1.0)
        if answered:
            row.record_answered(HEARTBEAT_S, 1.5)
        row.record_stream_ended(HEARTBEAT_S, 1.6)
        assert row.deadline(TIMING) == 1.6 + TIMING.grace_s


def test_late_answer_a_node_that_waits_for_it_is_not_silent() -> None:
    table = NodeLeases(TIMING)
    row = table.renew("job", NodeUid("a"), ABSENT, 0.0, pace(TIMING, 1))
    assert row is not None
    row.record_unanswered(0.0)
    assert table.expire(20.0) == []
    row.record_answered(HEARTBEAT_S, 20.0)
    assert table.expire(24.9) == []
    assert table.expire(25.2) == [row]


def test_a_node_that_waits_for_longer_than_any_launcher_does_is_lost() -> None:
    second = cast(Stream, SimpleNamespace(stream_no=2))
    table = NodeLeases(TIMING)
    row = table.renew("job", NodeUid("a"), ABSENT, 0.0, pace(TIMING, 1))
    assert row is not None
    row.record_unanswered(0.0)
    assert table.expire(ANSWER_MAX_S - 1.0) == []
    assert table.renew("job", NodeUid("a"), second, ANSWER_MAX_S - 1.0, pace(TIMING, 1)) is row
    row.record_unanswered(ANSWER_MAX_S - 1.0)
    assert table.expire(2 * ANSWER_MAX_S - 1.5) == []
    assert table.expire(2 * ANSWER_MAX_S - 0.5) == [row]
