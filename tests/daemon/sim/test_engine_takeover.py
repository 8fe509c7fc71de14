"""An engine that continues the jobs that another one has stored."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator

from rendezvousd.backends.base import Shared
from rendezvousd.backends.memory import MemoryBackend
from rendezvousd.common.model import RoundUid, WorkerGroupPhase
from rendezvousd.core.events import OptionsChanged
from rendezvousd.core.job import Job
from rendezvousd.core.machine import step
from rendezvousd.core.membership.node import WorkerGroupStatus
from rendezvousd.core.persistence.record_reader import load
from rendezvousd.core.persistence.record_writer import dump
from rendezvousd.engine.actor import Engine
from tests.daemon.sim.engine_sim import LIMITS, TIMING, SimNode, beating, engine_running
from tests.support.simloop import simulate

SHARED = Shared(daemon_id="one", takeover_s=5.0, check_lead=lambda: None, trouble=lambda: "")


async def _running_job() -> Job:
    """Return a stored job of two nodes whose first round runs."""
    async with engine_running(shared=SHARED) as (engine, _):
        nodes = [SimNode(engine, name) for name in "ab"]
        for node in nodes:
            node.offers()
        await asyncio.sleep(1.0)
        assert nodes[0].job().running is not None
        return nodes[0].job()


@contextlib.asynccontextmanager
async def _another(job: Job) -> AsyncIterator[tuple[Engine, list[SimNode]]]:
    """Yield an engine that has taken over the job, and its nodes, which have not found it yet."""
    backend = MemoryBackend()
    engine = Engine(backend, TIMING, LIMITS, SHARED)
    now, record = engine.now(), dump(job)
    engine.take_over(load(record.head, record.parts, seed="next", now=now), await backend.write(job, expected=0), now)
    life = asyncio.create_task(engine.run())
    nodes = [SimNode(engine, name) for name in "ab"]
    assert job.round is not None
    for node in nodes:
        node.watermark = job.watermark
        node.worker_group = WorkerGroupStatus(
            round_uid=RoundUid(job.round.uid), round=1, phase=WorkerGroupPhase.RUNNING, alive=1
        )
    try:
        yield engine, nodes
    finally:
        life.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await life


def test_takeover_nodes_count_as_alive_until_they_could_have_found_the_next_leader() -> None:
    async def story() -> None:
        job = await _running_job()
        async with _another(job) as (engine, nodes):
            await asyncio.sleep(TIMING.recovery_s - 0.5)
            assert engine.job_entry("job").job.running is not None, "no node has reported, and none is lost"
            for node in nodes:
                node.report()
            await beating(nodes, 20.0)
            assert engine.job_entry("job").job.running is not None
            assert set(engine.job_entry("job").job.nodes) == {node.uid for node in nodes}

    simulate(story())


def test_takeover_keeps_the_target_of_an_operator() -> None:
    async def story() -> None:
        job = await _running_job()
        change = OptionsChanged(by="op", reason="", min_nodes=1, max_nodes=8, max_restarts=0, target_nodes=4)
        async with _another(step(job, change, 0.0)) as (engine, nodes):
            for node in nodes:
                node.report()
            for name in "cd":
                nodes.append(SimNode(engine, name))
                nodes[-1].offers(after=job.watermark.round_uid)
                running = engine.job_entry("job").job.running
                for _ in range(60):
                    for node in nodes:
                        node.report()
                    await beating(nodes, 1.0)
                assert running is not None
                assert (running.number, len(running.seats)) == (1, 2), "c waits for d"
            cause = engine.job_entry("job").job.last_cause
            assert cause is not None
            assert cause.text == "2 more nodes join"

    simulate(story())


def test_takeover_a_node_that_does_not_find_the_next_leader_in_time_is_lost() -> None:
    async def story() -> None:
        job = await _running_job()
        async with _another(job) as (engine, (a, b)):
            a.report()
            await beating([a], TIMING.recovery_s + 1.0)
            assert set(engine.job_entry("job").job.nodes) == {a.uid}
            assert engine.job_entry("job").job.running is None
            assert b.row is None

    simulate(story())


def test_takeover_a_node_that_has_found_the_next_leader_has_its_usual_lease() -> None:
    async def story() -> None:
        job = await _running_job()
        async with _another(job) as (engine, (a, b)):
            a.report()
            b.report()
            await beating([a], TIMING.lease_s + 1.0)
            assert set(engine.job_entry("job").job.nodes) == {a.uid}

    simulate(story())
