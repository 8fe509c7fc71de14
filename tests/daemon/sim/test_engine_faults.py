"""The engine in virtual time: a fault in one job affects only that job, and every caller receives a reply."""

from __future__ import annotations

import asyncio
import logging
from typing import Any

import pytest
from msgspec.structs import replace

from rendezvousd.backends.memory import MemoryBackend
from rendezvousd.core import machine
from rendezvousd.core.errors import NotLeader, NotServed
from rendezvousd.core.events import CloseRequested, Event, NodeReported, RestartRequested
from rendezvousd.core.job import Job
from rendezvousd.core.membership.job_spec import JobSpec
from rendezvousd.core.membership.lease_math import Pace
from rendezvousd.core.membership.node import NodeReport, NodeUid
from rendezvousd.core.settings import Limits, Timing
from rendezvousd.engine import actor as engine_module
from rendezvousd.engine.actor import Engine
from rendezvousd.engine.delivery import JobEntry
from rendezvousd.rpc import views
from rendezvousd.rpc.admission import Shares
from rendezvousd.rpc.join import JoinStream
from rendezvousd.rpc.render import Renderer
from rendezvousd.v1 import rendezvous_pb2 as pb
from tests.daemon.sim.engine_sim import ALONE, LIMITS, TIMING, SimNode, SlowBackend, Wire, beating, engine_running, pair
from tests.support.simloop import simulate

# -------------------------------------------------------------------------------------- a fault is the fault of one job


class Refusing(MemoryBackend):
    """Refuses further records of one job, as etcd does when a record exceeds its limit."""

    bad = ""

    async def write(self, job: Job, *, expected: int) -> int:
        if job.run_id == self.bad:
            raise ValueError("request is too large")
        return await super().write(job, expected=expected)


def test_a_record_that_the_backend_refuses_stops_the_service_of_its_job_only(caplog: pytest.LogCaptureFixture) -> None:
    async def story() -> None:
        backend = Refusing()
        async with engine_running(backend) as (engine, contents):
            bad, well = await pair(engine, "bad"), await pair(engine, "well")
            backend.bad = "bad"
            with pytest.raises(NotServed, match="request is too large"):
                await engine.apply("bad", RestartRequested(by="op", reason=""))
            await beating(well, 30)
            assert well[0].job().running is not None
            for node in bad:
                assert "job 'bad' is no longer served, because of a fault" in node.failed
                assert not node.beat()
                with pytest.raises(NotServed, match="request is too large"):
                    node.report()
            assert "request is too large" in engine.explain(engine.job_entry("bad"))
            with pytest.raises(NotServed):
                engine.check("bad", bad[0].job().uid, "", "")
            with pytest.raises(NotServed):
                await engine.apply("bad", CloseRequested(by="op", reason=""))
            assert contents.jobs == [], "its data in the store is kept for the next daemon"
            assert [record.levelname for record in caplog.records].count("ERROR") == 1

    with caplog.at_level(logging.INFO):
        simulate(story())


def test_a_refused_first_record_affects_its_job_only() -> None:
    async def story() -> None:
        backend = Refusing()
        backend.bad = "bad"
        async with engine_running(backend) as (engine, _):
            node = SimNode(engine, "a", "bad", ALONE)
            node.offers()
            await pair(engine, "well")
            assert "request is too large" in node.failed
            assert "bad" not in engine.job_entries
            with pytest.raises(NotServed, match="request is too large"):
                engine.job_entry("bad")

    simulate(story())


def test_an_exception_in_one_event_is_logged_once_and_shown_and_the_job_continues(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def step(job: Job, event: Event, now: float, limits: Limits) -> Job:
        if isinstance(event, RestartRequested) or (isinstance(event, NodeReported) and event.report.name == "c"):
            raise ZeroDivisionError("a bug")
        return machine.step(job, event, now, limits)

    monkeypatch.setattr(engine_module, "step", step)

    async def story() -> None:
        async with engine_running() as (engine, _):
            nodes = await pair(engine)
            c = SimNode(engine, "c")
            for _ in range(5):
                c.report()
                await beating(nodes, 1)
            assert c.forgotten, "its next message is no heartbeat"
            assert nodes[0].job().running is not None
            assert "NodeReported left out: ZeroDivisionError: a bug" in engine.explain(engine.job_entry("job"))
            assert caplog.text.count("left out") == 1
            with pytest.raises(NotServed, match="RestartRequested left out: ZeroDivisionError: a bug"):
                await engine.apply("job", RestartRequested(by="op", reason=""))

    simulate(story())


def test_a_desired_state_that_cannot_be_made_stops_the_service_of_its_job_only(monkeypatch: pytest.MonkeyPatch) -> None:
    desired_state = Renderer.desired_state

    def render(self: Renderer, run_id: str, uid: NodeUid, seq: bytes) -> bytes:
        if run_id == "bad":
            raise OverflowError("too large for a field")
        return desired_state(self, run_id, uid, seq)

    monkeypatch.setattr(Renderer, "desired_state", render)

    async def story() -> None:
        async with engine_running() as (engine, _):
            nodes = await pair(engine)
            wire = Wire(
                node_message("bad", 1), node_message("bad", 2), node_message("bad", 3), before_each=lambda _: None
            )
            stream = JoinStream(engine, Renderer(engine), wire, Shares(Limits()))
            with pytest.raises((NotServed, asyncio.CancelledError)):
                await stream.serve()
            assert "too large for a field" in engine.unserved["bad"]
            await beating(nodes, 10)
            assert nodes[0].job().running is not None

    simulate(story())


def node_message(run_id: str, number: int, **more: Any) -> bytes:
    spec = pb.Spec(min_nodes=1, max_nodes=2, slots=1)
    state = pb.NodeReport(run_id=run_id, node_uid="u", stream_no=1, seq=number, spec=spec, **more)
    return state.SerializeToString()


def test_the_list_of_jobs_has_those_that_are_not_served_and_survives_one_that_cannot_be_shown(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    head_view = views._head_view

    def fails(engine: Engine, job_entry: JobEntry) -> pb.JobView:
        if job_entry.job.run_id == "bad":
            raise OverflowError("too large for a field")
        return head_view(engine, job_entry)

    monkeypatch.setattr(views, "_head_view", fails)

    async def story() -> None:
        async with engine_running() as (engine, _):
            nodes = await pair(engine, "bad") + await pair(engine, "well")
            engine.set_aside("old", "the record of job 'old' cannot be read")
            reply = pb.ListJobsReply.FromString(await views.Views(engine).jobs())
            assert [view.run_id for view in reply.jobs] == ["bad", "well", "old"]
            assert "too large for a field" in reply.jobs[0].explain
            assert reply.jobs[1].phase == pb.JOB_RUNNING
            assert reply.jobs[2].explain == "the record of job 'old' cannot be read"
            await beating(nodes[2:], 5)
            assert nodes[2].job().running is not None

    simulate(story())


def test_a_job_that_cannot_be_taken_over_is_not_served_and_the_others_are(monkeypatch: pytest.MonkeyPatch) -> None:
    pace = Engine.pace

    def fails(self: Engine, run_id: str) -> Pace:
        if run_id == "bad":
            raise OverflowError("lease")
        return pace(self, run_id)

    async def story() -> None:
        async with engine_running() as (engine, _):
            await pair(engine)
            jobs = [replace(engine.job_entry("job").job, run_id=run_id) for run_id in ("bad", "well")]
        monkeypatch.setattr(Engine, "pace", fails)
        engine = Engine(MemoryBackend(), TIMING, LIMITS)
        for job in jobs:
            engine.take_over(job, 1, 0.0)
        assert list(engine.unserved) == ["bad"]
        assert len(engine._leases) == 2

    simulate(story())


def test_an_ended_job_with_a_ttl_of_0_is_dropped_when_its_nodes_have_received_the_outcome() -> None:
    async def story() -> None:
        engine = Engine(MemoryBackend(), Timing(ended_job_ttl_s=0.0), LIMITS)
        life = asyncio.create_task(engine.run())
        spec = JobSpec(min_nodes=2, max_nodes=2, timing=engine.timing)
        nodes = [SimNode(engine, name, spec=spec) for name in ("a", "b")]
        for node in nodes:
            node.offers()
        await beating(nodes, 0.2)
        await engine.apply("job", CloseRequested(by="op", reason=""))
        uid = nodes[0].job().uid
        await beating(nodes, 2)
        for node in nodes:
            calls_before = node.notified
            node.outcome_seen = uid
            node.report()
        await asyncio.sleep(0.05)
        assert nodes[0].job().ending.may_exit  # type: ignore[union-attr]
        assert nodes[1].notified > calls_before, "they received that they may exit"
        await asyncio.sleep(1)
        assert not engine.job_entries
        assert not life.done()
        await pair(engine, "another")
        life.cancel()

    simulate(story())


# ----------------------------------------------------------------------------------------------- callers are informed


def test_an_operator_whose_change_was_not_made_is_informed_when_the_daemon_stops_serving() -> None:
    async def story() -> None:
        backend = SlowBackend()
        engine = Engine(backend, TIMING, LIMITS)
        life = asyncio.create_task(engine.run())
        node = SimNode(engine, "a", "slow", ALONE)
        node.offers()
        await beating([node], 61)
        asking = [
            asyncio.create_task(engine.apply("slow", event))
            for event in (RestartRequested(by="op", reason=""), CloseRequested(by="op", reason=""))
        ]
        await beating([node], 1)
        asking.append(asyncio.create_task(engine.apply("slow", CloseRequested(by="op", reason=""))))
        await asyncio.sleep(0.1)
        life.cancel()
        for done in await asyncio.gather(*asking, return_exceptions=True):
            assert isinstance(done, NotLeader)
            assert "stopped serving before this was durable" in str(done)
        with pytest.raises(NotLeader):
            await engine.apply("slow", CloseRequested(by="op", reason=""))

    simulate(story())


# --------------------------------------------------------------------------------------------------------- heartbeats


def test_a_message_with_a_change_in_its_last_bytes_is_no_heartbeat() -> None:
    def without_seq(text: str) -> bytes:
        return node_message("job", 0, outcome_seen=text, offer=pb.Offer(offer_id="o", address="h", port=1))

    async def story() -> None:
        async with engine_running() as (engine, _):
            news: list[str] = []
            hears = engine.report

            def found_late(run_id: str, report: NodeReport, *rest: object) -> object:
                news.append(report.outcome_seen)
                return hears(run_id, report, *rest)  # type: ignore[arg-type]

            engine.report = found_late  # type: ignore[assignment,method-assign]
            wire = Wire(*map(without_seq, ("uid of a", "uid of b", "uid of b")), before_each=lambda _: None)
            await JoinStream(engine, Renderer(engine), wire, Shares(Limits())).serve()
            assert news == ["uid of a", "uid of b", "uid of b"]
            wire = Wire(node_message("job", 1), node_message("job", 2), before_each=lambda _: None)
            news.clear()
            await JoinStream(engine, Renderer(engine), wire, Shares(Limits())).serve()
            assert news == [""], "where seq is last, it is one"

    simulate(story())
