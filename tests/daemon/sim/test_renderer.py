"""What the daemon caches to reply quickly, and what it leaves out of replies because the node has it."""

from __future__ import annotations

import asyncio
import gc

from msgspec.structs import replace

from rdzv.node.agent.persistence import copies
from rendezvousd.common.model import WorkerGroupPhase
from rendezvousd.common.verdicts import RoundVerdict
from rendezvousd.core.events import CloseRequested
from rendezvousd.core.failures.streak import Streak
from rendezvousd.core.membership.job_spec import JobSpec
from rendezvousd.core.membership.node import Failure, WorkerGroupStatus
from rendezvousd.core.persistence.memo import from_memo
from rendezvousd.engine import delivery
from rendezvousd.engine.actor import Engine
from rendezvousd.rpc.render import MEMO_REPEATED_S, Renderer
from rendezvousd.v1 import rendezvous_pb2 as pb
from tests.daemon.sim.engine_sim import TIMING, SimNode, beating, engine_running, pair
from tests.node.unit.agent.agent_node import AgentSim
from tests.support.simloop import simulate


def sent_cause(renderer: Renderer, node: SimNode) -> pb.BreakCause:
    return pb.DesiredState.FromString(renderer.desired_state(node.run_id, node.uid, bytes(8))).break_cause


def fail(node: SimNode, text: str, *, victim: bool, age_s: float = 0.0) -> None:
    assert node.worker_group is not None
    failure = Failure(rank=0, exit_code=1, text=text, age_s=age_s, likely_secondary=victim)
    node.worker_group = WorkerGroupStatus(
        round_uid=node.worker_group.round_uid, round=1, phase=WorkerGroupPhase.FAILED, alive=0, failures=(failure,)
    )
    node.report()


async def three(engine: Engine) -> list[SimNode]:
    """Return a round of three nodes that may fail often."""
    spec = JobSpec(min_nodes=3, max_nodes=3, max_restarts=9)
    nodes = [SimNode(engine, name, spec=spec) for name in ("a", "b", "c")]
    for node in nodes:
        node.offers()
    await beating(nodes, 0.3)
    for node in nodes:
        node.worker_group = WorkerGroupStatus(
            round_uid=node.job().watermark.round_uid, round=1, phase=WorkerGroupPhase.RUNNING, alive=1
        )
        node.watermark = node.job().watermark
        node.report()
    await beating(nodes, 0.2)
    return nodes


def test_a_node_receives_the_text_of_the_final_cause_though_it_has_already_stopped() -> None:
    async def story() -> None:
        async with engine_running() as (engine, _):
            a, b, c = nodes = await three(engine)
            renderer = Renderer(engine)
            fail(a, "a lost its peer", victim=False)  # replacing a known victim would make a new revision
            await beating(nodes, 0.05)
            assert sent_cause(renderer, c).failure.text == "a lost its peer"
            revision = engine.job_entry("job").revision
            c.report(seen=revision)
            await beating(nodes, 0.05)
            assert sent_cause(renderer, c).failure.text == ""
            fail(b, "b divides by zero", victim=False, age_s=0.2)
            await beating(nodes, 0.05)
            assert engine.job_entry("job").revision == revision
            c.report(seen=revision)
            await beating(nodes, 0.05)
            assert sent_cause(renderer, c).failure.text == "b divides by zero"
            assert sent_cause(renderer, a).failure.text == "b divides by zero"

    simulate(story())


def test_a_node_that_joins_later_receives_the_text_too() -> None:
    async def story() -> None:
        async with engine_running() as (engine, _):
            a, b, c = nodes = await three(engine)
            renderer = Renderer(engine)
            fail(b, "b divides by zero", victim=False)
            await beating(nodes, 0.05)
            for node in (a, c):
                node.report(seen=engine.job_entry("job").revision)
            late = SimNode(engine, "late", spec=a.spec)
            late.report(seen=0)
            await beating(nodes, 0.05)
            assert sent_cause(renderer, a).failure.text == ""
            assert sent_cause(renderer, a).failure.exit_code == 1
            assert sent_cause(renderer, late).failure.text == "b divides by zero"

    simulate(story())


def test_a_large_job_repeats_its_memo_only_until_a_node_has_it(monkeypatch) -> None:
    async def story() -> None:
        async with engine_running() as (engine, _):
            nodes = await three(engine)
            monkeypatch.setattr(delivery, "SMALL_MAX", 2)
            renderer = Renderer(engine)
            entry = engine.job_entry("job")

            def sent_with(node: SimNode, streak: Streak) -> Streak | None:
                entry.job = replace(entry.job, failures=replace(entry.job.failures, streak=streak))
                verdict = pb.DesiredState.FromString(renderer.desired_state("job", node.uid, bytes(8))).work.verdict
                assert verdict.round == streak.round
                return from_memo(verdict.memo).streak if verdict.memo else None

            late = SimNode(engine, "late", spec=nodes[0].spec)
            late.report(seen=0)
            await beating(nodes, 0.05)
            first = Streak(round=1)
            assert sent_with(late, first) == first
            late.report()
            await beating(nodes, 0.05)
            assert sent_with(late, first) is None

            changed = Streak(round=1, age_s=5.0)
            assert sent_with(late, changed) == changed
            for node in nodes:
                node.report()
            await beating([*nodes, late], MEMO_REPEATED_S + 1)
            assert late.uid in entry.job.nodes
            assert sent_with(late, changed) is None

    simulate(story())


def test_a_node_keeps_a_memo_that_a_reply_omits() -> None:
    agent = AgentSim().running().agent.with_remembered(verdict=RoundVerdict(round=1, memo=b"kept"))
    desired = replace(agent.desired_state, work=replace(agent.desired_state.work, verdict=RoundVerdict(round=1)))
    assert copies.received(agent, desired)[0].remembered.verdict.memo == b"kept"


def test_nothing_is_cached_for_removed_jobs() -> None:
    async def story() -> None:
        async with engine_running() as (engine, _):
            renderer = Renderer(engine)
            for number in range(3):
                nodes = await pair(engine, f"job{number}")
                for node in nodes:
                    assert renderer.desired_state(node.run_id, node.uid, bytes(8))
                    assert node.row is not None
                    engine.stream_ended(node.row, node)
                    renderer.forget(node.run_id, node.uid)
                await engine.apply(f"job{number}", CloseRequested(by="alice", reason=""))
                assert renderer.desired_state(f"job{number}", nodes[0].uid, bytes(8))
            await asyncio.sleep(TIMING.ended_job_ttl_s + 60)
            assert not engine.job_entries
            gc.collect()
            assert len(renderer._own) == 0
            assert len(renderer._common) <= 1  # the engine's loop still refers to its last job

    simulate(story())


def test_a_node_learns_why_its_offer_does_not_count() -> None:
    async def story() -> None:
        async with engine_running() as (engine, _):
            spec = JobSpec(min_nodes=1, max_nodes=2)
            first, late = SimNode(engine, "a", spec=spec), SimNode(engine, "b", spec=spec)
            first.offers()
            await beating([first], TIMING.last_call_s + 1)
            first.report()
            running = first.job().running.uid

            async def explain_after(after: str, seconds: float) -> str:
                late.offers(after)
                await beating([first, late], seconds)
                return pb.DesiredState.FromString(Renderer(engine).desired_state("job", late.uid, bytes(8))).explain

            assert await explain_after("", 0.5) == "round 1 runs: 1 node, 1 rank", "a launcher now makes the next offer"
            assert f"does not count: its after_round_uid must be '{running}'" in await explain_after("", 2.0)
            assert "1 more node joins" in await explain_after(running, 0.6)

    simulate(story())
