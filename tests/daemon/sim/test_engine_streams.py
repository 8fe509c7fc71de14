"""A node that opens several streams: only the newest one counts."""

from __future__ import annotations

import asyncio

from rendezvousd.core.membership.job_spec import JobSpec
from rendezvousd.engine.actor import Engine
from tests.daemon.sim.engine_sim import SimNode, beating, engine_running
from tests.support.simloop import simulate

ALONE = JobSpec(min_nodes=2, max_nodes=2)


def _there(engine: Engine, node: SimNode) -> bool:
    """Return whether it is a node of its job. The job ends with its last node."""
    job_entry = engine.job_entries.get(node.run_id)
    return job_entry is not None and node.uid in job_entry.job.nodes


def test_the_end_of_an_older_stream_changes_nothing() -> None:
    async def story() -> None:
        async with engine_running() as (engine, _):
            old, new = SimNode(engine, "a", spec=ALONE), SimNode(engine, "a", spec=ALONE)
            new.stream_no = 2
            old.offers()
            await asyncio.sleep(0.1)
            new.offers()
            await asyncio.sleep(0.1)
            assert new.row is not None
            engine.stream_ended(new.row, old)
            await asyncio.sleep(2.0)
            assert new.job().nodes[new.uid].offer is not None, "the offer on the newer stream counts"
            await beating([new], 20.0)
            assert new.uid in new.job().nodes

    simulate(story())


def test_a_stream_that_breaks_at_the_end_of_a_silence_extends_no_lease() -> None:
    async def story() -> None:
        async with engine_running() as (engine, _):
            a = SimNode(engine, "a", spec=ALONE)
            a.offers()
            await asyncio.sleep(engine.timing.lease_s - 0.5)
            assert a.row is not None
            engine.stream_ended(a.row, a)
            await asyncio.sleep(0.3)
            assert _there(engine, a)
            await asyncio.sleep(0.5)  # its grace alone would last longer
            assert not _there(engine, a)

    simulate(story())


def test_a_late_heartbeat_on_an_older_stream_keeps_no_node_alive() -> None:
    async def story() -> None:
        async with engine_running() as (engine, _):
            old, new = SimNode(engine, "a", spec=ALONE), SimNode(engine, "a", spec=ALONE)
            new.stream_no = 2
            old.offers()
            new.offers()
            await asyncio.sleep(0.1)
            new.report()  # and has confirmed every message
            assert not old.beat()
            await beating([old], engine.timing.lease_s + 0.5)
            assert not _there(engine, new)

    simulate(story())
