"""When the daemon replies to a node: at once in a small job, less often in a large one, and always at once if it is
urgent."""

from __future__ import annotations

import asyncio

import pytest

from rendezvousd.common.model import OnDaemonLoss, Rescue, RescueState, WorkerGroupPhase
from rendezvousd.core.events import RestartRequested
from rendezvousd.core.membership.job_spec import JobSpec
from rendezvousd.core.membership.node import WorkerGroupStatus
from rendezvousd.engine.actor import Engine
from rendezvousd.engine.delivery import ANSWER_A_NODE_S, SMALL_MAX
from tests.daemon.sim.engine_sim import SimNode, beating, engine_running
from tests.support.simloop import simulate
from tests.support.work import work_with

STOPPING = WorkerGroupPhase.STOPPING
LARGE = 4 * SMALL_MAX
SOON_S = LARGE * ANSWER_A_NODE_S


def crowd(engine: Engine, count: int, rule: OnDaemonLoss = OnDaemonLoss.CONTINUE) -> list[SimNode]:
    """Return `count` nodes of a job that needs one more."""
    spec = JobSpec(min_nodes=count + 1, max_nodes=count + 1, on_daemon_loss=rule)
    return [SimNode(engine, f"n{number}", spec=spec) for number in range(count)]


@pytest.mark.parametrize(
    ("count", "rule"), [(SMALL_MAX, OnDaemonLoss.CONTINUE), (LARGE, OnDaemonLoss.STOP)], ids=["few", "workers end"]
)
def test_in_a_small_job_every_report_is_answered_at_once(count: int, rule: OnDaemonLoss) -> None:
    async def story() -> None:
        async with engine_running() as (engine, _):
            nodes = crowd(engine, count, rule)
            for node in nodes:
                node.offers()
            await asyncio.sleep(0.05)
            assert all(node.notified for node in nodes)
            before = nodes[0].notified
            nodes[0].report()
            await asyncio.sleep(0.05)
            assert nodes[0].notified == before + 1

    simulate(story())


def test_in_a_large_job_a_report_is_answered_soon_or_together_with_all_others() -> None:
    async def story() -> None:
        async with engine_running() as (engine, _):
            nodes = crowd(engine, LARGE)
            for node in nodes:
                node.offers()
            await asyncio.sleep(0.05)
            assert {node.notified for node in nodes} == {1}, "all nodes were informed of the job"
            nodes[0].report()
            await asyncio.sleep(0.05)
            assert nodes[0].notified == 1
            await asyncio.sleep(SOON_S + 0.1)
            assert nodes[0].notified == 2
            for node in nodes:
                node.report()
            last = SimNode(engine, "last", spec=nodes[0].spec)
            last.offers()
            await asyncio.sleep(0.05)
            assert last.job().running is not None
            assert (nodes[0].notified, nodes[1].notified, last.notified) == (3, 2, 1), "their assignments, at once"
            await beating(nodes, 1.0)
            assert (nodes[0].notified, nodes[1].notified, last.notified) == (3, 2, 1), "no repeated message"
            await engine.apply("job", RestartRequested(by="op", reason=""))
            assert {node.notified for node in nodes[1:]} == {3}

    simulate(story())


def test_a_job_that_waits_for_thousands_of_nodes_uses_their_heartbeat_interval_from_the_start() -> None:
    async def story() -> None:
        async with engine_running() as (engine, _):
            first = SimNode(engine, "n0", "many", JobSpec(min_nodes=4_000, max_nodes=10_000))
            few = SimNode(engine, "n0", "few", JobSpec(min_nodes=1, max_nodes=10_000))
            endless = SimNode(engine, "n0", "endless", JobSpec(min_nodes=10**9, max_nodes=10**9))
            for node in (first, few, endless):
                node.offers()
            await asyncio.sleep(0.05)
            assert engine.pace("many").heartbeat_s == pytest.approx(4.0)
            assert engine.pace("few").heartbeat_s == pytest.approx(1.0), "the nodes of another job do not count"
            most = engine.limits.nodes_per_job
            assert engine.pace("endless").heartbeat_s == pytest.approx(most / 1_000), (
                "not more than the job can ever have"
            )

    simulate(story())


def test_a_node_of_a_large_job_receives_two_messages_for_the_next_round() -> None:
    async def story() -> None:
        async with engine_running() as (engine, _):
            spec = JobSpec(min_nodes=LARGE, max_nodes=LARGE)
            nodes = [SimNode(engine, f"n{number}", spec=spec) for number in range(LARGE)]
            for node in nodes:
                node.offers()
            await beating(nodes, 1.0)
            before, over = [node.notified for node in nodes], nodes[0].job().running.uid
            await engine.apply("job", RestartRequested(by="op", reason=""))
            for node in nodes:
                node.offers(over)
            await asyncio.sleep(0.02)
            assert nodes[0].job().running.number == 2
            for node in nodes:
                node.offer = None
                node.report()
            await asyncio.sleep(0.6)
            assert {node.notified - count for node, count in zip(nodes, before, strict=True)} == {2}, "stop, and start"
            nodes[0].report()
            await asyncio.sleep(SOON_S + 0.1)
            assert nodes[0].notified - before[0] == 3, (
                "a later report is answered, or the node would give up its stream"
            )

    simulate(story())


def test_in_a_large_job_only_the_writer_of_a_rescue_is_notified_before_the_outcome() -> None:
    async def story() -> None:
        async with engine_running() as (engine, _):
            spec = JobSpec(min_nodes=LARGE, max_nodes=LARGE)
            nodes = [SimNode(engine, f"n{number}", spec=spec) for number in range(LARGE)]
            for node in nodes:
                node.offers()
            await beating(nodes, 1.0)
            broken = nodes[0].job().running.uid
            for node in nodes:
                node.worker_group = WorkerGroupStatus(round_uid=broken, round=1, phase=STOPPING, alive=1)
                node.work = work_with(rescue=Rescue(state=RescueState.HOLDS, step=7))
            writer = nodes[5]
            writer.work = work_with(rescue=Rescue(state=RescueState.HOLDS, step=8))
            await engine.apply("job", RestartRequested(by="op", reason=""))
            before = [node.notified for node in nodes]
            for node in nodes:
                node.report()
            await asyncio.sleep(0.05)
            assert writer.job().rescue.plan.writer == writer.uid
            assert [node for node, count in zip(nodes, before, strict=True) if node.notified > count] == [writer]
            writer.work = work_with(rescue=Rescue(state=RescueState.SAVED, text="saved"))
            writer.report()
            await asyncio.sleep(0.05)
            assert all(node.notified > count for node, count in zip(nodes, before, strict=True))

    simulate(story())
