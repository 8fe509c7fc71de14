"""Nodes that wait until another job with their run id has ended, in virtual time."""

from __future__ import annotations

import asyncio

import pytest

from rendezvousd.backends.memory import MemoryBackend
from rendezvousd.core.events import CloseRequested
from rendezvousd.core.job import Job
from rendezvousd.core.membership.job_spec import JobSpec
from rendezvousd.core.membership.node import NodeReport, NodeSpec
from rendezvousd.core.settings import Timing
from rendezvousd.engine.actor import Engine
from rendezvousd.engine.node_leases import Clock
from rendezvousd.rpc.render import Renderer
from rendezvousd.v1 import rendezvous_pb2 as pb
from tests.daemon.sim.engine_sim import SimNode, beating, engine_running
from tests.support.simloop import simulate

SPEC = JobSpec(min_nodes=1, max_nodes=4, timing=Timing(join_s=30.0))


class Submitted(SimNode):
    """A node with a submission token, ready for a first round from the start."""

    def __init__(self, engine: Engine, name: str, submission: str, age_s: float = 0.0) -> None:
        super().__init__(engine, name, spec=SPEC)
        self.submission = submission
        self.age_s = age_s

    def report(self, *, seen: int = -1) -> None:
        event = NodeReport(
            uid=self.uid,
            name=self.name,
            job_spec=self.spec,
            spec=NodeSpec(),
            submission=self.submission,
            exclusive=True,
            uptime_s=self.age_s,
            offer=self.offer,
            outcome_seen=self.outcome_seen,
        )
        job_entry = self.engine.job_entries.get(self.run_id)
        self.row = self.engine.report(
            self.run_id, event, self, (self.engine.term, job_entry.revision if job_entry is not None else 0)
        )

    def reads(self) -> pb.DesiredState:
        return pb.DesiredState.FromString(Renderer(self.engine).desired_state(self.run_id, self.uid, bytes(8)))


async def beside_a_live_job(engine: Engine) -> tuple[Submitted, Submitted]:
    first, other = Submitted(engine, "a", "s1"), Submitted(engine, "b", "s2")
    first.offers()
    await beating([first], 4.0)
    assert engine.job_entry("job").job.running is not None
    first.report()  # it has changed to its desired state
    other.offers()
    await beating([first, other], 1.0)
    return first, other


def test_a_node_of_another_submission_receives_only_why_it_waits() -> None:
    async def story() -> None:
        async with engine_running() as (engine, _):
            first, other = await beside_a_live_job(engine)
            desired_state = other.reads()
            assert desired_state.WhichOneof("status") == "waiting"
            assert (desired_state.job_uid, desired_state.watermark.round, desired_state.active_round_uid) == ("", 0, "")
            assert "belongs to submission s1, and this node to s2" in desired_state.explain
            assert 28_000 < desired_state.waiting.left_ms <= 30_000
            assert other.beat(), "it has a lease"
            assert list(engine.job_entry("job").job.nodes) == [first.uid]

    simulate(story())


def test_it_starts_its_own_job_when_the_other_has_ended_without_a_new_report() -> None:
    async def story() -> None:
        async with engine_running() as (engine, _):
            first, other = await beside_a_live_job(engine)
            old = engine.job_entry("job").job.uid
            assert first.row is not None
            engine.stream_ended(first.row, first)
            while not engine.job_entry("job").job.is_wholly_silent:
                await beating([other], 0.5)
            assert engine.job_entry("job").job.uid == old, "the workers of the other job may be alive"
            assert "a new job starts in 10 s" in other.reads().explain
            await beating([other], Timing().recovery_s + 1.0)
            assert engine.job_entry("job").job.uid != old
            assert list(engine.job_entry("job").job.nodes) == [other.uid]
            desired_state = other.reads()
            assert desired_state.job_uid == engine.job_entry("job").job.uid
            assert engine.waiter("job", other.uid) is None

    simulate(story())


class Slow(MemoryBackend):
    """Its writes take `delay_s`."""

    takes_s = 0.0

    async def write(self, job: Job, *, expected: int) -> int:
        await asyncio.sleep(self.takes_s)
        return await super().write(job, expected=expected)


def test_it_never_receives_the_outcome_of_the_other_job_while_its_own_is_being_written() -> None:
    async def story() -> None:
        backend = Slow()
        async with engine_running(backend) as (engine, _):
            first, other = await beside_a_live_job(engine)
            backend.takes_s = 1.0
            old = engine.job_entry("job").job.uid
            await engine.apply("job", CloseRequested(by="alice", reason=""))
            first.outcome_seen = old
            first.report()
            while engine.job_entry("job").job.uid == old:
                await beating([other], 0.05)
                assert other.reads().WhichOneof("status") in (None, "waiting")
            assert list(engine.job_entry("job").job.nodes) == [other.uid]
            assert engine.waiter("job", other.uid) is None

    simulate(story())


def test_it_gives_up_after_its_join_timeout_and_names_the_reason() -> None:
    async def story() -> None:
        async with engine_running() as (engine, _):
            first, other = await beside_a_live_job(engine)
            await beating([first, other], 20.0)
            assert not other.refused
            await beating([first, other], 11.0)
            assert "belongs to submission s1" in other.refused
            assert other.refused.endswith("it has waited for 30 s (join timeout)")
            assert first.beat()

    simulate(story())


def test_a_waiting_node_that_has_exited_starts_no_job() -> None:
    async def story() -> None:
        async with engine_running() as (engine, _):
            first, other = await beside_a_live_job(engine)
            old = engine.job_entry("job").job.uid
            await beating([first], 6.0)
            assert engine.waiter("job", other.uid) is None
            assert first.row is not None
            engine.stream_ended(first.row, first)
            await beating([], 15.0)
            assert engine.job_entry("job").job.uid == old

    simulate(story())


def test_a_pause_of_the_daemon_makes_no_launcher_older_than_the_end_of_a_job() -> None:
    """The daemon's clock does not count time in which the daemon was stopped. That of a launcher does."""
    real = 100.0
    clock = Clock(lambda: real)
    for _ in range(20):
        real += 0.1
        clock.tick()
    ended_at = clock.now()
    real += 60.0  # the daemon is stopped, and a launcher starts 30 s later
    clock.tick()
    real += 0.1
    assert clock.now() - ended_at < 1.0
    assert clock.counted_s(30.1) < clock.now() - ended_at
    assert clock.counted_s(0.05) == pytest.approx(0.05)
    assert clock.counted_s(70.0) > clock.now() - ended_at, "this one was there before"


def test_nothing_remains_of_nodes_that_have_exited() -> None:
    async def story() -> None:
        async with engine_running() as (engine, _):
            first = Submitted(engine, "a", "s1")
            first.offers()
            await beating([first], 4.0)
            first.report()
            for number in range(50):
                other = Submitted(engine, f"b{number}", "s2")
                other.offers()
            await beating([first], 8.0)
            assert engine._waiting.run_ids() == []
            assert len(engine._leases) == 1

    simulate(story())
