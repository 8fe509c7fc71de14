"""The engine in virtual time: leases, pauses, when a change is sent, and that nothing outlives its job."""

from __future__ import annotations

import asyncio

import pytest

from rendezvousd.backends.base import Shared
from rendezvousd.backends.memory import MemoryBackend
from rendezvousd.common.model import OnDaemonLoss, WorkerGroupPhase
from rendezvousd.core.errors import NoSuchJob, NotLeader, RoundOver, StillLearning, StoreLost
from rendezvousd.core.events import CloseRequested, RestartRequested
from rendezvousd.core.job import Job
from rendezvousd.core.membership import lease_math
from rendezvousd.core.membership.job_spec import JobSpec
from rendezvousd.core.membership.node import NodeUid, WorkerGroupStatus
from rendezvousd.core.settings import Limits
from rendezvousd.engine.actor import Engine
from rendezvousd.rpc.admission import Shares
from rendezvousd.rpc.join import JoinStream
from rendezvousd.rpc.render import Renderer
from rendezvousd.v1 import rendezvous_pb2 as pb
from tests.daemon.sim.engine_sim import TIMING, SimNode, SlowBackend, Wire, beating, engine_running, pair
from tests.support.simloop import SimLoop, simulate


def test_a_silent_node_is_lost_after_its_lease_and_one_with_heartbeats_never() -> None:
    async def story() -> None:
        async with engine_running() as (engine, _):
            a, b = await pair(engine)
            await beating([a, b], 3600)
            assert a.job().running is not None
            await beating([a], TIMING.lease_s + 0.3)
            cause = a.job().round.cause  # type: ignore[union-attr]
            assert cause is not None
            assert cause.text == "node b was lost: silent for 5 s"
            assert b.forgotten
            assert not b.beat()  # it must send its whole state again

    simulate(story())


def test_reconnect_grace_a_node_may_return_after_its_stream_broke() -> None:
    async def story() -> None:
        async with engine_running() as (engine, _):
            a, b = await pair(engine)
            assert b.row is not None
            engine.stream_ended(b.row, b)
            await beating([a], 0.8)
            b.report()
            await beating([a, b], 30)
            assert a.job().running is not None
            engine.stream_ended(b.row, b)
            await beating([a], TIMING.grace_s + 5 * b.row.round_trip_s + 0.3)
            assert a.job().running is None
            assert "its connection broke" in a.job().round.cause.text  # type: ignore[union-attr]

    simulate(story())


def test_only_the_newest_stream_of_a_node_counts() -> None:
    async def story() -> None:
        async with engine_running() as (engine, _):
            a, b = await pair(engine)
            again = SimNode(engine, "b")
            again.stream_no, again.worker_group, again.watermark = 2, b.worker_group, b.watermark
            again.report()
            old_row = b.row
            b.report()
            assert b.row is None, "a report on the older stream must be ignored"
            assert old_row is not None
            engine.stream_ended(old_row, b)
            await beating([a, again], 30)
            assert a.job().running is not None

    simulate(story())


def test_stall_a_pause_of_the_daemon_is_no_silence_of_its_nodes() -> None:
    async def story() -> None:
        async with engine_running() as (engine, _):
            a, b = await pair(engine)
            loop = asyncio.get_running_loop()
            assert isinstance(loop, SimLoop)
            for _ in range(3):
                loop.stall(60)
                await beating([a, b], 2)
            assert a.job().running is not None

    simulate(story())


def test_a_node_that_reports_but_ignores_its_desired_state_is_lost() -> None:
    async def story() -> None:
        async with engine_running() as (engine, _):
            a, b = await pair(engine)
            await engine.apply("job", RestartRequested(by="op", reason=""))
            a.report()
            await beating([a, b], 2 * TIMING.lease_s + 0.5)
            assert a.uid in a.job().nodes
            assert b.uid not in a.job().nodes, "the reports of b show that it does not know of the restart"

    simulate(story())


def test_durable_before_visible_a_slow_write_delays_only_the_nodes_of_its_job() -> None:
    async def story() -> None:
        async with engine_running(SlowBackend()) as (engine, _):
            slow = SimNode(engine, "s", "slow")
            slow.offers()
            await asyncio.sleep(1)
            await pair(engine)
            assert slow.notified == 0
            assert "slow" not in engine.job_entries
            await beating([slow], 60)
            assert slow.notified > 0

    simulate(story())


def test_an_ended_job_is_readable_for_a_while_and_then_removed() -> None:
    async def story() -> None:
        async with engine_running() as (engine, contents):
            a, b = await pair(engine)
            job_uid, round_uid = a.job().uid, a.job().watermark.round_uid
            await engine.apply("job", CloseRequested(by="op", reason="enough"))
            assert contents.rounds == [round_uid]
            await beating([a, b], TIMING.lease_s + 1)
            assert a.job().ending.may_exit  # type: ignore[union-attr]
            await asyncio.sleep(TIMING.ended_job_ttl_s - 10)
            assert engine.job_entry("job").job.uid == job_uid
            await asyncio.sleep(20)
            with pytest.raises(NoSuchJob):
                engine.job_entry("job")
            assert contents.jobs == [job_uid]
            assert len(engine._leases) == 0
            assert not engine.job_entries
            a.report()  # it was stopped during all this
            await asyncio.sleep(1)
            assert "ended some time ago" in a.refused
            assert not engine.job_entries

    simulate(story())


def test_a_new_submission_replaces_a_job_without_live_nodes() -> None:
    async def story() -> None:
        async with engine_running() as (engine, contents):
            old = await pair(engine)
            uid = old[0].job().uid
            await asyncio.sleep(2 * TIMING.lease_s + TIMING.recovery_s)
            fresh = SimNode(engine, "c", spec=JobSpec(min_nodes=1, max_nodes=1))
            fresh.offers()
            await beating([fresh], 0.5)
            fresh.offers(after=fresh.job().watermark.round_uid)
            await beating([fresh], 0.5)
            running = fresh.job().running
            assert fresh.job().uid != uid
            assert running is not None
            assert running.number == 2, "round numbers continue"
            assert contents.jobs == [uid]
            old[0].report()
            await beating([fresh], 1)
            assert "submitted again" in old[0].refused
            assert fresh.job().running is running

    simulate(story())


def test_store_a_call_reaches_only_an_existing_scope() -> None:
    async def story() -> None:
        async with engine_running() as (engine, _):
            a, b = await pair(engine)
            job, round_uid = a.job(), a.job().watermark.round_uid
            engine.check("job", job.uid, round_uid, engine.term)
            engine.check("job", job.uid, "", engine.term)
            with pytest.raises(StillLearning):
                engine.check("other", job.uid, "", engine.term)
            with pytest.raises(NoSuchJob):
                engine.check("job", "another instance", "", engine.term)
            with pytest.raises(StoreLost):
                engine.check("job", job.uid, round_uid, "an earlier daemon")
            await engine.apply("job", RestartRequested(by="op", reason=""))
            with pytest.raises(RoundOver, match="op asked for a restart"):
                engine.check("job", job.uid, round_uid, engine.term)
            await beating([a, b], TIMING.recovery_max_s)
            with pytest.raises(NoSuchJob):
                engine.check("other", job.uid, "", engine.term)

    simulate(story())


# -------------------------------------------------------------------------------------- workers that may still live

STOP = JobSpec(min_nodes=1, max_nodes=2, on_daemon_loss=OnDaemonLoss.STOP)


async def stopping_pair(engine: Engine) -> list[SimNode]:
    nodes = [SimNode(engine, "a", spec=STOP), SimNode(engine, "b", spec=STOP)]
    for node in nodes:
        node.offers()
    await beating(nodes, 0.2)
    for node in nodes:
        node.report()
    await beating(nodes, lease_math.worker_bound_s(TIMING.lease_s, TIMING.kill_s))  # of a daemon that has just started
    round_ = nodes[0].job().running
    assert round_ is not None
    for node in nodes:
        node.worker_group = WorkerGroupStatus(round_uid=round_.uid, round=1, phase=WorkerGroupPhase.RUNNING, alive=1)
        node.watermark = node.job().watermark
        node.offer = None
        node.report()
    await beating(nodes, 0.2)
    return nodes


def test_worker_lease_counts_from_the_last_heartbeat_and_a_pause_of_the_daemon_only_extends_the_wait() -> None:
    async def story() -> None:
        async with engine_running() as (engine, _):
            a, b = await stopping_pair(engine)
            loop = asyncio.get_running_loop()
            assert isinstance(loop, SimLoop)
            b.beat()
            beaten_at = loop.time()
            await beating([a], 2.0)
            loop.stall(3.0)
            await beating([a], TIMING.lease_s)
            assert a.job().running is None
            a.worker_group = WorkerGroupStatus(
                round_uid=a.watermark.round_uid, round=1, phase=WorkerGroupPhase.STOPPED, alive=0
            )
            a.offers(after=a.watermark.round_uid)
            while a.job().running is None:
                await beating([a], 0.1)
                assert loop.time() < beaten_at + 60
            assert loop.time() - beaten_at >= lease_math.worker_bound_s(TIMING.lease_s, TIMING.kill_s)

    simulate(story())


def test_worker_lease_a_lease_is_sent_only_after_it_was_stored() -> None:
    async def story() -> None:
        async with engine_running() as (engine, _):
            a, _ = await stopping_pair(engine)
            sent = engine.pace("job").lease_s
            assert sent == a.job().lease_s == TIMING.lease_s
            others = [SimNode(engine, f"n{i}", "other", JobSpec(min_nodes=1, max_nodes=2000)) for i in range(1500)]
            for other in others:
                other.offers()
            await beating([a, *others], 0.2)
            assert engine.pace("other").lease_s > sent, "with this many nodes the heartbeat interval is longer"
            assert engine.pace("job").lease_s == sent, "the interval of this job is unchanged"

    simulate(story())


def test_no_report_is_answered_while_the_end_of_a_round_is_being_written() -> None:
    class Writes(MemoryBackend):
        slow = False

        async def write(self, job: Job, *, expected: int) -> int:
            if self.slow:
                await asyncio.sleep(3)
            return await super().write(job, expected=expected)

    async def story() -> None:
        backend = Writes()
        async with engine_running(backend) as (engine, _):
            a, b = await stopping_pair(engine)
            renderer = Renderer(engine)
            assert renderer.desired_state("job", a.uid, bytes(8))
            backend.slow = True
            asking = asyncio.create_task(engine.apply("job", RestartRequested(by="op", reason="")))
            await beating([a, b], 1.0)
            assert a.job().running is not None, "it is not durable yet"
            assert renderer.desired_state("job", a.uid, bytes(8)) == b"", "but no lease is renewed any longer"
            await asking
            assert a.job().running is None
            assert renderer.desired_state("job", a.uid, bytes(8))

    simulate(story())


def test_a_report_read_when_another_daemon_may_lead_is_not_answered() -> None:
    """If the daemon checked first and read then, it would answer a report that arrived after another daemon had taken
    over."""

    async def story() -> None:
        leads = True

        def check_lead() -> None:
            if not leads:
                raise NotLeader("another one does")

        def before(number: int) -> None:
            nonlocal leads
            leads = number < 2

        shared = Shared(daemon_id="d", takeover_s=5.0, check_lead=check_lead, trouble=lambda: "")
        async with engine_running(shared=shared) as (engine, _):
            state = pb.NodeReport(run_id="job", node_uid="u", node_name="a", stream_no=1)
            state.spec.CopyFrom(pb.Spec(min_nodes=1, max_nodes=1, slots=1))
            messages = []
            for seq in range(1, 4):
                state.seq = seq
                messages.append(state.SerializeToString())
            wire = Wire(*messages, before_each=before)
            stream = JoinStream(engine, Renderer(engine), wire, Shares(Limits()))
            await stream.serve()
            await asyncio.sleep(1)
            stream.end()
            assert [desired_state.ack_seq for desired_state in wire.answers] == [1, 2]

    simulate(story())


def test_a_refusal_is_newer_than_every_earlier_message() -> None:
    async def story() -> None:
        async with engine_running() as (engine, _):
            await pair(engine)
            renderer, seq = Renderer(engine), bytes(8)
            sent = pb.DesiredState.FromString(renderer.desired_state("job", NodeUid("a"), seq))
            refused = pb.DesiredState.FromString(renderer.refusal("no more", 2, seq))
            assert sent.revision > 0
            assert refused.term == sent.term
            assert refused.revision >= sent.revision

    simulate(story())
