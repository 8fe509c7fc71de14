"""The recovery time of a job while strangers of all kinds try to disturb its daemon, and without them."""

from __future__ import annotations

import asyncio
import os
import sys
import time
from collections.abc import Callable

import psutil

from rdzv.net import credentials
from rendezvousd.v1 import rendezvous_pb2 as pb
from tests.bench.harness import Scenario, scenario, start_daemon
from tests.bench.report import Case
from tests.support.ports import free_port
from tests.support.wire.node import WireNode, cast

OURS, THEIRS = "0123456789abcdef-ours", "0123456789abcdef-theirs"
ROUNDS = 20  # of each turn
BOUND_S = 60.0
SETTLE_S = 5.0  # until all strangers are there
BESIEGED_S = 3600.0  # they are killed before


def strangers(repeat: int) -> list[Case]:
    """Measure from a worker's failure until both nodes of a job have the ranks of the next round. The strangers run
    beside the job on the same machine, with the lowest priority."""
    recovery = Case(f"recovery of a job of 2 nodes (medians of {ROUNDS})", "ms", BOUND_S * 1000)
    memory = Case("memory of the daemon", "MB", float("inf"))
    cpu = Case("CPU of the daemon", "% of a core", float("inf"))
    for _ in range(repeat):
        for side in ("quiet", "besieged"):
            with scenario() as scene:
                found = asyncio.run(_turn(scene, besieged=side == "besieged"))
            for case, value in zip((recovery, memory, cpu), found, strict=True):
                case.add(side, value)
    return [recovery, memory, cpu]


async def _turn(scene: Scenario, *, besieged: bool) -> tuple[float, float, float]:
    """Return the median recovery (ms), the daemon's memory (MB), and its CPU (% of a core)."""
    tokens, port = scene.folder / "tokens", free_port()
    tokens.write_text(f"ours:node:well:{OURS}\nteam:node,reader,operator:mine-*:{THEIRS}\n")
    server = psutil.Process(start_daemon(scene, port, f"--token-file={tokens}", "--short-rounds-max=1000000").pid)
    endpoint = f"127.0.0.1:{port}"
    os.environ[credentials.TOKEN] = OURS
    if besieged:
        command = ["nice", "-n", "19", sys.executable, "-m", "tests.support.strangers", endpoint, str(BESIEGED_S)]
        scene.start("strangers", command, {credentials.TOKEN: THEIRS})
    await asyncio.sleep(SETTLE_S)
    async with cast(endpoint) as make:
        nodes = [make("well", name, "2", max_restarts=2 * ROUNDS) for name in "ab"]
        for node in nodes:
            await node.open()
            await node.offer(after="")
        await asyncio.gather(*(node.assigned(1) for node in nodes))
        cpu_s, began_at = sum(server.cpu_times()[:2]), time.monotonic()
        taken = [await recover(nodes, number) for number in range(2, ROUNDS + 2)]
        percent = 100 * (sum(server.cpu_times()[:2]) - cpu_s) / (time.monotonic() - began_at)
        return sorted(taken)[ROUNDS // 2] * 1000, server.memory_info().rss / 1e6, percent


async def recover(nodes: list[WireNode], number: int) -> float:
    """Let a worker fail. Return the seconds until both nodes have the ranks of round `number`."""
    await asyncio.sleep(0.2)  # the round runs
    failing, other = nodes[number % 2], nodes[1 - number % 2]
    began_at = time.monotonic()
    await failing.hold(pb.FAILED, 0, pb.Failure(rank=number % 2, exit_code=1))
    await asyncio.gather(failing.stopped(), other.stopped())
    await asyncio.gather(*(node.assigned(number) for node in nodes))
    return time.monotonic() - began_at


BENCHES: dict[str, Callable[[int], list[Case]]] = {"strangers": strangers}
