"""The series of single jobs: their values, their limit, and which reader sees them."""

from __future__ import annotations

import asyncio

import pytest
from prometheus_client.parser import text_string_to_metric_families

from rendezvousd.common.model import Progress
from rendezvousd.common.vitals import Alert
from rendezvousd.core.events import CloseRequested
from rendezvousd.core.membership.job_spec import JobSpec
from rendezvousd.engine.actor import Engine
from rendezvousd.engine.leader_gate import LeaderGate
from rendezvousd.http import job_metrics
from rendezvousd.http.metrics import Metrics
from tests.daemon.sim.engine_sim import SimNode, engine_running
from tests.support.simloop import simulate
from tests.support.work import work_with


async def start(engine: Engine, run_id: str, count: int) -> list[SimNode]:
    nodes = [
        SimNode(engine, f"n{number}", run_id, JobSpec(min_nodes=count, max_nodes=count)) for number in range(count)
    ]
    for node in nodes:
        node.offers()
    await asyncio.sleep(0.1)
    return nodes


def scraped(engine: Engine, pattern: str = "*") -> dict[tuple[str, ...], float]:
    """Return the series of single jobs, and the number of the others, by the end of the name and the labels."""
    gate = LeaderGate()
    gate.open(engine)
    families = text_string_to_metric_families(Metrics(gate, lambda: 0).render(pattern).decode())
    return {
        (
            sample.name.removeprefix("rendezvousd_job_"),
            *filter(None, map(sample.labels.get, ("run_id", "state", "kind"))),
        ): sample.value
        for family in families
        for sample in family.samples
        if "run_id" in sample.labels or sample.name == "rendezvousd_jobs_without_series"
    }


def test_a_job_has_its_step_and_its_alerts_and_its_name_stays_text() -> None:
    async def story() -> None:
        async with engine_running() as (engine, _):
            first, _ = await start(engine, name, 2)
            first.work = work_with(alerts=(Alert("checkpoint", "none for an hour"), Alert("made up", "by a client")))
            first.report()
            first.row.record_progress(Progress(workers=1, step=41, idle_s=0.0, step_s=0.5), engine.now())
            await asyncio.sleep(0.1)
            found = scraped(engine)
            assert (found["step", name], found["step_seconds", name], found["goodput_ratio", name]) == (41, 0.5, 0)
            assert {key[2] for key in found if key[0] in ("state", "alert")} == {"running", "checkpoint", "other"}
            await engine.apply(name, CloseRequested(by="op", reason=""))
            found = scraped(engine)
            assert (found["state", name, "closed"], ("step", name) in found) == (1, False)

    name = 'a"} 1 \\ ü'
    simulate(story())


def test_large_and_then_live_and_then_old_jobs_have_series(monkeypatch: pytest.MonkeyPatch) -> None:
    async def story() -> None:
        async with engine_running() as (engine, _):
            for run_id, count in {"a-ended": 1, "a-long": 1, "b-1": 1, "b-2": 1, "b-3": 1, "a-large": 3}.items():
                await start(engine, run_id, count)
            await engine.apply("a-ended", CloseRequested(by="op", reason=""))
            for pattern, shown, left_out in (
                ("*", {"a-large", "a-long", "b-1"}, 3),
                ("b-*", {"b-1", "b-2", "b-3"}, 0),
                ("c", set(), 0),
            ):
                found = scraped(engine, pattern)
                assert found.pop(("rendezvousd_jobs_without_series",)) == left_out
                assert {key[1] for key in found} == shown

    monkeypatch.setattr(job_metrics, "JOBS_MAX", 3)
    simulate(story())
