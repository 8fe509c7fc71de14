"""The end of a hosted daemon, while the next launcher of its host is there already."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from rendezvousd.app import hosted
from rendezvousd.common.model import WorkerGroupPhase
from rendezvousd.core.membership.job_spec import JobSpec
from rendezvousd.core.membership.node import WorkerGroupStatus
from rendezvousd.engine.leader_gate import LeaderGate
from tests.daemon.sim.engine_sim import TIMING, SimNode, beating, engine_running
from tests.support.simloop import simulate

SPEC = JobSpec(min_nodes=1, max_nodes=2)
STREAMS: Any = ["an open stream"]


@pytest.fixture(autouse=True)
def _launcher_has_ended(monkeypatch: pytest.MonkeyPatch) -> None:
    async def read(_: int) -> bytes:
        return b""

    monkeypatch.setattr(hosted, "_read", read)


def runs(node: SimNode) -> None:
    """Report that the node's workers of the running round have started."""
    round_ = node.job().running
    assert round_ is not None
    node.worker_group = WorkerGroupStatus(
        round_uid=round_.uid, round=round_.number, phase=WorkerGroupPhase.RUNNING, alive=1
    )
    node.offer = None
    node.report()


@pytest.mark.parametrize("starts", [True, False])
def test_a_daemon_ends_when_the_next_launcher_of_its_host_trains_or_after_one_lease(starts: bool) -> None:
    async def story() -> None:
        async with engine_running() as (engine, _):
            leader_gate = LeaderGate()
            leader_gate.open(engine)
            host, other, successor = (SimNode(engine, name, spec=SPEC) for name in ("host", "other", "host again"))
            host.offers()
            other.offers()
            await beating([host, other], 0.2)
            runs(host)
            runs(other)
            first = other.job().watermark.round_uid

            host.leaving, host.worker_group = "got SIGTERM", None
            host.report()
            ending = asyncio.ensure_future(hosted.no_longer_needed(0, leader_gate, STREAMS))
            successor.offers(first)
            other.worker_group = None
            other.offers(first)
            await beating([other, successor], 0.2)
            round_ = other.job().running
            assert round_ is not None
            assert set(round_.index) == {other.uid, successor.uid}

            runs(other)
            await beating([other, successor], 1.0)
            assert not ending.done(), "the successor has not started its workers"
            if starts:
                runs(successor)
            await beating([other, successor], 0.2 if starts else TIMING.lease_s)
            assert ending.done()
            if starts:
                assert other.job().running is round_

    simulate(story())
