"""A sweep of short jobs beside one long job, on one daemon whose metrics are read each second.

    python -m tests.bench.sweep ENDPOINT     runs the short jobs

The long job has two nodes, and its workers fail again and again. All nodes are simulated, on real streams.
"""

from __future__ import annotations

import asyncio
import itertools
import statistics
import sys
import time
from collections.abc import Callable

from rendezvousd.v1 import rendezvous_pb2 as pb
from tests.bench.harness import BenchFailed, Scenario, scenario, start_daemon
from tests.bench.report import Case
from tests.bench.siege import recover
from tests.support.in_thread import in_thread
from tests.support.ports import free_port
from tests.support.wire.http_client import get
from tests.support.wire.node import arrive, cast

JOBS = 500
JOBS_A_SECOND = 25
JOB_S = 1.0  # that each short job trains
SCRAPE_S = 1.0


def sweep(repeat: int) -> list[Case]:
    """Measure the long job's recovery and the metrics, alone and beside the sweep. Raises BenchFailed."""
    titles = (
        ("worker fails -> both nodes of the long job have their next ranks, median", "ms"),
        ("the same, the slowest", "ms"),
        ("the most series in one reply of /metrics", "series"),
    )
    cases = [Case(title, unit, float("inf"), peer="alone") for title, unit in titles]
    for _, side in itertools.product(range(repeat), ("alone", "beside the sweep")):
        with scenario() as scene:
            found = asyncio.run(_turn(scene, has_sweep=side != "alone"))
        for case, value in zip(cases, found, strict=True):
            case.add(side, value)
    return cases


async def _turn(scene: Scenario, *, has_sweep: bool) -> tuple[float, float, float]:
    """Return the median and the slowest recovery (ms), and the most series."""
    port, http_port = free_port(), free_port()
    start_daemon(scene, port, f"--http=127.0.0.1:{http_port}", "--short-rounds-max=1000000")
    endpoint, taken_ms, replies = f"127.0.0.1:{port}", list[float](), list[str]()

    async def scrape() -> None:
        while True:
            await asyncio.sleep(SCRAPE_S)
            replies.append((await in_thread(get, http_port, "/metrics"))[1])

    async with cast(endpoint) as make:
        nodes = [make("long", name, "2", max_restarts=1_000_000) for name in "ab"]
        await arrive(*nodes)
        await asyncio.gather(*(node.assigned(1) for node in nodes))
        others = scene.start("sweep", [sys.executable, "-m", "tests.bench.sweep", endpoint]) if has_sweep else None
        scraping, until_at = asyncio.create_task(scrape()), time.monotonic() + JOBS / JOBS_A_SECOND
        while time.monotonic() < until_at or (others is not None and others.poll() is None):
            taken_ms.append(1000 * await recover(nodes, len(taken_ms) + 2))
        scraping.cancel()
        replies.append(get(http_port, "/metrics")[1])
    if has_sweep and f'rendezvousd_jobs_ended_total{{outcome="succeeded"}} {JOBS}.0' not in replies[-1]:
        raise BenchFailed(f"not all short jobs have succeeded\n{scene.log_tails()}")
    if not all('rendezvousd_job_round{run_id="long"' in reply for reply in replies):
        raise BenchFailed("the long job has lost its series")
    series = max(sum(not line.startswith("#") for line in reply.splitlines()) for reply in replies)
    return statistics.median(taken_ms), max(taken_ms), series


async def _short_job(endpoint: str, number: int) -> None:
    await asyncio.sleep(number / JOBS_A_SECOND)
    async with cast(endpoint) as make:  # each launcher has its own connection
        await arrive(node := make(f"trial-{number}", "a", "1"))
        await node.assigned()
        await asyncio.sleep(JOB_S)
        await node.hold(pb.SUCCEEDED, 0)
        node.state.outcome_seen = (await node.until(lambda desired: desired.HasField("ended"))).job_uid
        await node.report()
        await node.until(lambda desired: desired.ended.may_exit)


async def _short_jobs(endpoint: str) -> None:
    await asyncio.gather(*(_short_job(endpoint, number) for number in range(JOBS)))


BENCHES: dict[str, Callable[[int], list[Case]]] = {"sweep": sweep}

if __name__ == "__main__":
    asyncio.run(_short_jobs(sys.argv[1]))
