"""Every node of a job has a lease, whatever is reported or written at the same time."""

from __future__ import annotations

import asyncio
import random

import pytest

from rendezvousd.backends.memory import MemoryBackend
from rendezvousd.common.model import JobUid, JobWatermark, RoundUid, WorkerGroupPhase
from rendezvousd.core.errors import NoSuchJob
from rendezvousd.core.events import CloseRequested, Event, RestartRequested
from rendezvousd.core.job import Job
from rendezvousd.core.membership.job_spec import JobSpec
from rendezvousd.core.membership.lease_math import Pace
from rendezvousd.core.membership.node import NodeReport, NodeSpec, NodeUid, WorkerGroupStatus
from rendezvousd.engine.actor import Engine
from rendezvousd.engine.delivery import ABSENT
from rendezvousd.engine.node_leases import NodeLease, NodeLeases
from tests.daemon.sim.engine_sim import ALONE, TIMING, SimNode, SlowBackend, beating, engine_running, pair
from tests.support.simloop import simulate
from tests.support.slow import HUNT


def attended(engine: Engine) -> bool:
    """Return whether every node of every job has a row or is silent, so that it can be lost. (A job with unread events
    may have a node whose loss is among them.)"""
    busy = engine._serving | engine._inbox.keys()
    return all(
        engine._leases.get(run_id, uid) is not None or uid in engine.job_entries[run_id].job.failures.silence.nodes
        for run_id in engine.job_entries.keys() - busy
        for uid in engine.job_entries[run_id].job.nodes
    )


def test_a_late_report_while_its_job_is_replaced_creates_no_node_without_a_lease() -> None:
    async def story() -> None:
        async with engine_running() as (engine, contents):
            a, b = await pair(engine)
            old = a.job()
            await engine.apply("job", CloseRequested(by="op", reason=""))
            for node in (a, b):
                node.stopped()
            await beating([a, b], TIMING.lease_s + 1)
            assert set(a.job().nodes) == {"a", "b"}
            fresh = SimNode(engine, "c")
            fresh.offers()
            a.watermark, a.worker_group, a.offer = (
                JobWatermark(),
                None,
                None,
            )  # its report from before it received anything
            a.report()
            await beating([fresh], 0.1)
            assert fresh.job().uid != old.uid
            assert contents.jobs == [old.uid]
            assert attended(engine)
            for _ in range(10):
                fresh.report()
                await beating([fresh], 1)
            assert set(fresh.job().nodes) == {"c"}, "a and b are silent"

    simulate(story())


class Pausing(MemoryBackend):
    """Its writes take some seconds when it is slow."""

    slow, takes_s = False, 3.0

    async def write(self, job: Job, *, expected: int) -> int:
        if self.slow:
            await asyncio.sleep(self.takes_s)
        return await super().write(job, expected=expected)


def test_a_report_during_the_write_of_the_new_job_creates_no_node_without_a_lease() -> None:
    async def story() -> None:
        backend = Pausing()
        async with engine_running(backend) as (engine, _):
            a, b = await pair(engine)
            old = a.job().uid
            await engine.apply("job", CloseRequested(by="op", reason=""))
            for node in (a, b):
                node.stopped()
            await beating([a, b], TIMING.lease_s + 1)
            backend.slow = True
            fresh = SimNode(engine, "c")
            fresh.offers()
            await beating([a, b, fresh], 1)
            assert fresh.job().uid == old
            a.watermark, a.worker_group, a.offer = JobWatermark(), None, None
            a.report()
            await beating([a, b, fresh], 3)
            assert fresh.job().uid != old
            assert a.forgotten, "it must send its whole state again"
            for _ in range(20):
                fresh.report()
                await beating([fresh], 1)
            assert set(fresh.job().nodes) == {"c"}

    simulate(story())


def report_anything(engine: Engine, node: SimNode, draw: random.Random) -> None:
    """Let a node report something that may be old, of another submission, or nonsense."""
    job = engine.job_entries[node.run_id].job if node.run_id in engine.job_entries else None
    if job is not None and draw.random() < 0.5:
        node.watermark, node.outcome_seen = job.watermark, draw.choice(["", job.uid])
    elif draw.random() < 0.2:
        node.watermark = draw.choice(
            [JobWatermark(), JobWatermark(job_uid=JobUid("elder"), round=3, round_uid=RoundUid("r3"))]
        )
    node.worker_group = node.offer = None
    if job is not None and job.round is not None and draw.random() < 0.5:
        phase, alive = draw.choice(list(WorkerGroupPhase)), draw.randrange(2)
        node.worker_group = WorkerGroupStatus(round_uid=job.round.uid, round=job.round.number, phase=phase, alive=alive)
    if draw.random() < 0.5:
        node.offers(after=node.watermark.round_uid)
    else:
        node.report()


@pytest.mark.parametrize("seed", range(400 if HUNT else 20))
def test_in_any_history_every_node_of_a_job_has_a_lease(seed: int) -> None:
    """Nodes of two jobs and several submissions report anything in any order, while writes are fast or slow."""
    draw = random.Random(seed)
    asking: list[asyncio.Task[None]] = []

    async def story() -> None:
        backend = Pausing()
        async with engine_running(backend) as (engine, _):
            spec = JobSpec(min_nodes=1, max_nodes=2, max_restarts=1, timing=TIMING)
            nodes = [SimNode(engine, name, run_id, spec) for run_id in ("one", "two") for name in "abcd"]
            for _ in range(80):
                backend.slow = draw.random() < 0.3
                node = draw.choice(nodes)
                match draw.randrange(9):
                    case 0 if node.row is not None:
                        engine.stream_ended(node.row, node)
                        node.stream_no, node.row = node.stream_no + 1, None
                    case 1 if node.run_id in engine.job_entries:
                        events: list[Event] = [CloseRequested(by="op", reason=""), RestartRequested(by="op", reason="")]
                        asking.append(asyncio.create_task(engine.apply(node.run_id, draw.choice(events))))
                    case 2:
                        await beating(draw.sample(nodes, 5), draw.choice([1, 6, 70]))
                    case _:
                        report_anything(engine, node, draw)
                await asyncio.sleep(draw.choice([0, 0, 0.002, 0.1]))
                assert attended(engine)
            assert not engine.unserved
            await asyncio.sleep(700)
            assert not any(job_entry.job.nodes for job_entry in engine.job_entries.values()), "all were silent since"
            await asyncio.gather(*asking, return_exceptions=True)

    simulate(story())


def test_a_refused_node_does_not_belong_to_the_job() -> None:
    async def story() -> None:
        async with engine_running() as (engine, _):
            gone = await pair(engine, "gone")
            uid = gone[0].job().uid
            await engine.apply("gone", CloseRequested(by="op", reason=""))
            await asyncio.sleep(TIMING.ended_job_ttl_s + TIMING.lease_s + 1)
            assert "gone" not in engine.job_entries
            a, b = await pair(engine)
            b.watermark = JobWatermark(job_uid=uid)
            b.report()
            await beating([a], 0.5)
            assert "ended some time ago" in b.refused
            assert set(a.job().nodes) == {"a"}
            assert attended(engine)

    simulate(story())


def test_a_last_report_before_the_loss_of_its_node_counts_even_after_a_slow_write() -> None:
    async def story() -> None:
        backend = SlowBackend()
        async with engine_running(backend) as (engine, _):
            a, b = SimNode(engine, "a", "slow"), SimNode(engine, "b", "slow")
            for node in (a, b):
                node.offers()
            await beating([a, b], 61)
            assert a.job().running is not None
            for node in (a, b):
                node.report()  # they have changed to their desired state
            await beating([a, b], 130)
            c = SimNode(engine, "c", "slow")
            c.offers()  # this write takes a minute, in which b sends a last report and dies
            await beating([a, b], 1)
            engine.report("slow", leaving(b), b, ("", 0))
            await beating([a], 180)
            assert "node b left" in a.job().round.cause.text  # type: ignore[union-attr]

    def leaving(node: SimNode) -> NodeReport:
        return NodeReport(
            uid=node.uid,
            name=node.name,
            job_spec=node.spec,
            spec=NodeSpec(),
            watermark=node.watermark,
            leaving="enough",
        )

    simulate(story())


def test_the_store_of_a_replaced_job_ends_with_it_and_is_not_created_again() -> None:
    async def story() -> None:
        backend = SlowBackend()
        async with engine_running(backend) as (engine, contents):
            a = SimNode(engine, "a", "slow", ALONE)
            a.offers()
            await beating([a], 61)
            old = a.job().uid
            await engine.apply("slow", CloseRequested(by="op", reason=""))
            await beating([a], 130)
            fresh = SimNode(engine, "c", "slow", ALONE)
            fresh.offers()
            await beating([fresh], 30)
            assert fresh.job().uid == old, "the new job is not durable yet"
            engine.check("slow", old, "", engine.term)
            assert contents.jobs == [], "so the store of the old one exists"
            await beating([fresh], 60)
            assert fresh.job().uid != old
            assert contents.jobs == [old]
            with pytest.raises(NoSuchJob, match="submitted again"):
                engine.check("slow", old, "", engine.term)

    simulate(story())


def test_late_answer_no_node_is_lost_while_the_backend_stores_nothing() -> None:
    """One node leaves because it receives no answer, and one returns and waits for its first."""

    async def story() -> None:
        backend = Pausing()
        backend.takes_s = 12.0
        async with engine_running(backend) as (engine, _):
            a, b = await pair(engine)
            backend.slow = True
            SimNode(engine, "c").offers()
            await beating([a, b], 0.5)
            for node in (a, b):
                node.report()
            await asyncio.sleep(1.2)
            for node in (a, b):
                assert node.row is not None
                engine.stream_ended(node.row, node)
            b.stream_no = 2
            b.report()
            await asyncio.sleep(3.0)
            a.stream_no = 2
            a.report()
            backend.slow = False
            await asyncio.sleep(9.0)
            assert engine.last_report("job", b.uid)[0] > TIMING.lease_s, "it has sent nothing for longer than its lease"
            await beating([a, b], 3.0)
            assert a.job().running is not None
            await beating([a], TIMING.lease_s + 0.3)
            assert a.job().running is None, "b is silent, and the backend works again"

    simulate(story())


def test_slow_write_nodes_have_the_usual_time_to_stop_when_they_receive_it() -> None:
    async def story() -> None:
        backend = Pausing()
        async with engine_running(backend) as (engine, _):
            a, b = await pair(engine)
            backend.slow, backend.takes_s = True, 120.0
            restart = asyncio.create_task(engine.apply("job", RestartRequested(by="op", reason="")))
            await beating([a, b], 1.0)
            backend.slow = False
            await beating([a, b], 119.5)
            await restart
            for node in (a, b):
                node.report()  # their workers are still being stopped
            await beating([a, b], NodeSpec().stop_grace_s)
            assert not any(node.overdue for node in a.job().nodes.values())
            await beating([a, b], TIMING.lease_s + 1)
            assert all(node.overdue for node in a.job().nodes.values())

    simulate(story())


def test_a_lease_that_has_become_shorter_expires_on_time() -> None:
    async def story() -> None:
        async with engine_running() as (engine, _):
            now = engine.now()
            crowd = [NodeUid(str(number)) for number in range(10_000)]
            for uid in crowd:
                engine._leases.renew("large", uid, ABSENT, now, Pace(heartbeat_s=10, lease_s=9999, retry_max_s=1))
            a, b = await pair(engine)
            await beating([a, b], 1)
            assert b.row is not None
            assert b.row.lease_s > 50
            for uid in crowd:
                engine._leases.drop("large", uid)
            await beating([a, b], 1)  # each received the shorter one
            await beating([a], TIMING.lease_s + 0.5)
            assert a.job().running is None
            assert "silent for 5 s" in a.job().round.cause.text  # type: ignore[union-attr]

    simulate(story())


def test_a_node_with_a_longer_lease_has_that_long_to_change_its_state() -> None:
    table = NodeLeases(TIMING)
    row = table.renew("job", NodeUid("a"), ABSENT, 0.0, Pace(heartbeat_s=10, lease_s=50, retry_max_s=1))
    assert isinstance(row, NodeLease)
    row.record_sent(1, 50.0, 0.0)
    row.alive_at = 20.0
    table.grant(row, 5.0)
    assert row.deadline(TIMING) == 25.0
    row.alive_at = 48.0
    assert row.deadline(TIMING) == 50.0
    row.record_confirmed(1, 48.0)
    row.record_sent(2, 5.0, 48.0)
    row.alive_at = 52.0
    assert row.deadline(TIMING) == 53.0
