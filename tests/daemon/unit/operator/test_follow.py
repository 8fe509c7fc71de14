"""Following events while daemons come and go."""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import Any

import pytest

from rdzv.operator import follow, show
from rdzv.operator.client import Disconnected
from rdzv.operator.failures import CtlError, ExitCode
from rendezvousd.v1 import rendezvous_pb2 as pb


class Daemons:
    """Answers each call of WatchEvents with the next of these lists of events, or with a failure. All but the last list
    end in a broken connection."""

    def __init__(self, *answers: list[pb.JobEvent] | CtlError, have_memory: bool = True) -> None:
        self.answers = list(answers)
        self.have_memory = have_memory

    def daemon(self) -> pb.DaemonView:
        return pb.DaemonView(daemon_id="" if self.have_memory else f"{len(self.answers)}")

    def stream(self, method: str, request: Any, reply: type[pb.JobEvent]) -> Iterator[pb.JobEvent]:
        assert (method, reply) == ("WatchEvents", pb.JobEvent)
        answer = self.answers.pop(0)
        if isinstance(answer, CtlError):
            raise answer
        yield from (it for it in answer if (it.job_uid, it.seq) > (request.job_uid, request.after_seq))
        if self.answers:
            raise Disconnected("the daemon is away")


def event(job: str, seq: int, *, unix_ms: int = 1000, text: str = "") -> pb.JobEvent:
    return pb.JobEvent(run_id=job, job_uid=f"uid of {job}", seq=seq, unix_ms=unix_ms, text=text or f"{job} {seq}")


@pytest.mark.parametrize("clock_ms", [1000, 10**15])  # of the next daemon's host: behind this one's, and ahead
def test_each_event_of_all_jobs_is_told_once(clock_ms: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(follow, "RETRY_S", 0.0)
    first = [event("a", 1), event("b", 1), event("a", 2)]
    # An event of job b happens while the reader has no connection.
    second = [*first, event("b", 2, unix_ms=clock_ms), event("c", 1, unix_ms=clock_ms)]
    daemons: Any = Daemons(first, second)
    told = [it.text for it in follow.read(daemons, None, follow=True)]
    assert told == ["a 1", "b 1", "a 2", "b 2", "c 1"]


def test_a_daemon_that_was_restarted_without_its_memory_is_followed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(follow, "RETRY_S", 0.0)
    away = CtlError(ExitCode.UNREACHABLE, "no daemon answers")
    unknown = CtlError(ExitCode.NOT_FOUND, "there is no job a")  # its nodes have not come back yet
    before, after = [event("a", 1), event("a", 2)], [event("a", 1, text="back"), event("a", 2, text="round 2")]
    daemons: Any = Daemons(before, away, away, unknown, after, have_memory=False)
    assert [it.text for it in follow.read(daemons, "a", follow=True)] == ["a 1", "a 2", "back", "round 2"]
    with pytest.raises(CtlError, match="there is no job"):
        next(follow.read(Daemons(unknown, before), "a", follow=True))  # type: ignore[arg-type]


def test_recorded_events_are_read_again_after_a_failover(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(show, "RETRY_S", 0.0)
    daemons: Any = Daemons([event("a", 1)], [event("a", 1), event("a", 2)])
    assert [it.text for it in show.read_events(daemons, "a")] == ["a 1", "a 2"]
    monkeypatch.setattr(show, "FAILOVER_S", 0.0)
    with pytest.raises(CtlError, match="the daemon is away"):  # rdzvctl prints a failure without a traceback
        show.read_events(Daemons([event("a", 1)], []), "a")  # type: ignore[arg-type]


def test_after_a_failover_the_next_look_comes_soon(monkeypatch: pytest.MonkeyPatch) -> None:
    """A look at a large job is followed by a long pause. A look that waited for a daemon is not."""
    pauses: list[float] = []
    monkeypatch.setattr(time, "sleep", pauses.append)
    monkeypatch.setattr(time, "monotonic", lambda: 1000.0)
    for took_s in (0.0, 0.2, 60.0):
        follow._rest(1000.0 - took_s, 0.5)
    assert pauses == [0.5, pytest.approx(4.0), follow.REST_MAX_S]
