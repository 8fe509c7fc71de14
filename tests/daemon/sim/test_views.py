"""What operators see of a job: all callers share one view, and making it does not delay the nodes."""

from __future__ import annotations

import asyncio

from msgspec.structs import replace

from rendezvousd.core.events import CloseRequested
from rendezvousd.core.membership.job_spec import JobSpec
from rendezvousd.engine.actor import Engine
from rendezvousd.engine.delivery import JobEntry
from rendezvousd.rpc.views import Views
from rendezvousd.v1 import rendezvous_pb2 as pb
from tests.daemon.sim.engine_sim import SimNode, beating, engine_running, pair
from tests.support.simloop import simulate

MANY = 640


async def crowd(engine: Engine) -> JobEntry:
    """Return a job that waits for one more node."""
    spec = JobSpec(min_nodes=MANY + 1, max_nodes=MANY + 1)
    nodes = [SimNode(engine, f"n{number:04}", spec=spec) for number in range(MANY)]
    for node in nodes:
        node.offers()
    await beating(nodes, 1.0)
    job_entry = engine.job_entry("job")
    assert len(job_entry.job.nodes) == MANY
    return job_entry


def test_simultaneous_requests_share_one_view() -> None:
    async def story() -> None:
        async with engine_running() as (engine, _):
            job_entry, views = await crowd(engine), Views(engine)
            found = await asyncio.gather(*(views.job(job_entry) for _ in range(700)))
            assert all(data is found[0] for data in found)
            view = pb.JobView.FromString(found[0])
            assert [node.node_name for node in view.nodes] == [f"n{number:04}" for number in range(MANY)]
            assert view.phase == pb.JOB_GATHERING
            assert await views.job(job_entry) is found[0]  # and so does a request soon after

    simulate(story())


def test_other_tasks_run_while_the_view_of_a_large_job_is_made() -> None:
    async def story() -> None:
        async with engine_running() as (engine, _):
            job_entry, views = await crowd(engine), Views(engine)
            making = asyncio.create_task(views.job(job_entry))
            turns = 0
            while not making.done():
                await asyncio.sleep(0)
                turns += 1
            assert turns >= 5

    simulate(story())


def test_a_view_has_everything_that_happened_before_the_request() -> None:
    async def story() -> None:
        async with engine_running() as (engine, _):
            job_entry, views = await crowd(engine), Views(engine)
            early = asyncio.create_task(views.job(job_entry))
            for _ in range(3):
                await asyncio.sleep(0)  # it is being made
            job_entry.job = replace(job_entry.job, arrivals=job_entry.job.arrivals + 1)
            late = asyncio.create_task(views.job(job_entry))
            assert await early is not await late
            for change in range(5):
                await engine.apply("job", CloseRequested(by="alice", reason=f"enough {change}", success=False))
                view = pb.JobView.FromString(await views.job(job_entry))
                assert view.phase == pb.JOB_ENDED

    simulate(story())


def test_durations_in_a_view_are_correct_within_half_a_second() -> None:
    async def story() -> None:
        async with engine_running() as (engine, _):
            a, _ = await pair(engine)
            job_entry, views = engine.job_entry("job"), Views(engine)
            began_at = engine.now()
            first = pb.JobView.FromString(await views.job(job_entry))
            for _ in range(13):
                await beating([a], 0.3)
                passed_ms = (engine.now() - began_at) * 1000
                view = pb.JobView.FromString(await views.job(job_entry))
                (listed,) = pb.ListJobsReply.FromString(await views.jobs()).jobs
                for shown in (view, listed):
                    for age_ms in (shown.age_ms - first.age_ms, shown.round_age_ms - first.round_age_ms):
                        assert 0 <= passed_ms - age_ms <= 501
                silent_ms = {node.node_name: node.silent_ms for node in view.nodes}
                assert silent_ms["a"] <= 301
                assert 0 <= passed_ms - (silent_ms["b"] - first.nodes[1].silent_ms) <= 501

    simulate(story())


def test_the_list_of_jobs_has_all_jobs_in_order_without_their_nodes() -> None:
    async def story() -> None:
        async with engine_running() as (engine, _):
            names = ["c", "a" * 200, "b"]
            for run_id in names:
                await pair(engine, run_id)
            views = Views(engine)
            jobs = pb.ListJobsReply.FromString(await views.jobs()).jobs
            assert [job.run_id for job in jobs] == sorted(names)
            for job in jobs:
                whole = pb.JobView.FromString(await views.job(engine.job_entry(job.run_id)))
                assert len(whole.nodes) == 2
                del whole.nodes[:]
                assert whole.SerializeToString() == job.SerializeToString()

    simulate(story())
