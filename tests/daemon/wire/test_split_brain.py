"""Two daemons without a common backend must not both serve one node."""

from __future__ import annotations

from dataclasses import dataclass

import pytest

from rdzv.net.endpoints import Endpoint
from rdzv.node.connection.split_brain import LeaderIdentity
from rendezvousd.v1 import rendezvous_pb2 as pb
from tests.support.wire.scripted_daemon import ScriptedDaemon, attending, run, until, waiting

HOUR_MS = 3_600_000


@dataclass
class FixedIdentity:
    """Replies as this daemon with this uptime, but only `words` times."""

    daemon_id: str
    up_ms: int
    words: int = 1_000_000

    def __call__(self, state: pb.NodeReport) -> pb.DesiredState | None:
        self.words -= 1
        desired_state = waiting(state)
        desired_state.daemon_id, desired_state.term, desired_state.up_ms = self.daemon_id, self.daemon_id, self.up_ms
        return desired_state if self.words >= 0 else None


def test_one_leader_a_daemon_that_was_up_all_the_time_does_not_replace_a_silent_one() -> None:
    async def story() -> None:
        first, other = ScriptedDaemon(), ScriptedDaemon()
        first.answer, other.answer = FixedIdentity("one", HOUR_MS, words=3), FixedIdentity("two", HOUR_MS)
        async with first.serving(), other.serving(), attending(first.port, other.port) as (_, received):
            await until(lambda: any("served this node while this one was up" in text for text in received.away))
            first.answer = FixedIdentity("one", HOUR_MS)
            before = len(received.places)
            await until(lambda: len(received.places) > before)
            assert {desired_state.daemon_id for desired_state in received.places} == {"one"}

    run(story)


@pytest.mark.parametrize(("daemon_id", "up_ms"), [("two", 0), ("one", HOUR_MS)], ids=["young", "of the same backend"])
def test_one_leader_a_younger_daemon_or_one_of_the_same_backend_is_accepted(daemon_id: str, up_ms: int) -> None:
    async def story() -> None:
        first, other = ScriptedDaemon(), ScriptedDaemon()
        first.answer, other.answer = FixedIdentity("one", HOUR_MS, words=3), FixedIdentity(daemon_id, up_ms)
        async with first.serving(), other.serving(), attending(first.port, other.port) as (_, received):
            await until(lambda: len(other.messages) >= 3)
            assert received.places[-1].daemon_id == daemon_id

    run(story)


@pytest.mark.parametrize(("sent_at", "is_refused"), [(10.0, False), (40.0, True)])
def test_a_reply_that_is_read_late_does_not_show_that_its_daemon_was_up(sent_at, is_refused):
    leader = LeaderIdentity()
    endpoint = Endpoint("head", 29400)
    assert not leader.check(endpoint, "old", up_s=10.0, now=40.0, sent_at=sent_at)
    assert bool(leader.check(endpoint, "new", up_s=6.0, now=41.0, sent_at=41.0)) is is_refused
