"""What is recorded of a job (History)."""

from __future__ import annotations

import asyncio

import pytest

from rendezvousd.core.membership.cause import CauseKind
from rendezvousd.core.status.history import Activity, JobEventKind, activity
from rendezvousd.engine import history as histories
from tests.daemon.unit.engine.recorded_sim import RecordedSim
from tests.support.job_sim import failure

pytestmark = pytest.mark.smoke


def test_the_history_of_a_job_names_nodes_rounds_causes_and_who_asked() -> None:
    sim = RecordedSim("1:2", max_restarts=1)
    a, b = sim.run("a", "b")
    a.fail(sim.now, failure(rank=0, exit_code=3))
    sim.report(a)
    sim.exchange()
    sim.restart(by="10.0.0.9", reason="new data")
    sim.exchange()
    sim.kill(b)
    sim.exchange()
    sim.wait(5)
    sim.exchange()
    sim.close()
    assert sim.texts() == [
        "node a joins",
        "node b joins",
        "round 1 formed: 2 nodes, 2 ranks",
        "round 1 broke: rank 0 on a exited with code 3",
        "round 2 formed: 2 nodes, 2 ranks",
        "10.0.0.9 asked for a restart: new data",
        "round 2 broke: 10.0.0.9 asked for a restart: new data",
        "round 3 formed: 2 nodes, 2 ranks",
        "node b is lost: its connection broke",
        "round 3 broke: node b was lost: its connection broke",
        "round 4 formed: 1 node, 1 rank",
        "alice asked for the end of the job",
        "the job was closed: alice closed the job",
    ]
    events = sim.recorded()
    assert [it.seq for it in events] == list(range(1, len(events) + 1))
    assert [it.event.restarts_used for it in events[2:5]] == [0, 1, 1]
    assert events[9].event.cause is CauseKind.NODE_LOST


def test_the_time_spent_adds_up_to_the_age_of_the_job() -> None:
    sim = RecordedSim("2", max_restarts=3)
    (a,) = sim.join("a")
    sim.wait(100)
    sim.run("b")
    sim.wait(1000)
    a.fail(sim.now, failure(rank=0))
    sim.report(a)
    sim.exchange()
    sim.wait(10)
    spent = sim.history.time_spent(sim.job)
    assert sum(spent.values()) == pytest.approx(sim.now - sim.job.began_at)
    assert spent[Activity.WAITING, None] >= 100
    assert spent[Activity.TRAINING, None] >= 1000
    assert spent[Activity.TRAINING, CauseKind.WORKER_FAILED] >= 10
    assert activity(sim.job) is Activity.TRAINING


def test_the_oldest_events_are_dropped_but_not_the_newest_round(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(histories, "EVENTS_MAX", 5)
    sim = RecordedSim("1:20")
    sim.run("a")
    for i in range(10):
        (node,) = sim.join(f"n{i}")
        sim.lose(node)
    kinds = [it.event.kind for it in sim.recorded()]
    assert len(kinds) == 5
    assert JobEventKind.ROUND_FORMED in kinds


def test_a_reader_that_is_too_slow_is_stopped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(histories, "BEHIND_MAX", 3)
    sim = RecordedSim("1:20")
    sim.run("a")
    reader = sim.history.read("", follow=True)
    sim.join("b", "c", "d", "e")
    assert (reader.over, reader.too_slow) == (True, True)


def test_a_stream_can_be_resumed() -> None:
    sim = RecordedSim("1:2")
    sim.run("a", "b")
    first = sim.recorded()[0]
    reader = sim.history.read(sim.job.run_id, (first.job_uid, first.seq), follow=False)
    following = asyncio.run(reader.next())
    assert following is not None
    assert following.seq == first.seq + 1
