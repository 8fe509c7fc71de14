"""What it costs the daemon that people watch a large job: streams of operators, and the page.

    python -m tests.bench.watchers PORT HTTP_PORT

Watches the job of tests/bench/swarm.py until its stdin is closed. Prints a line when every watcher has received
everything so far.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import sys
from collections.abc import Sequence

import aiohttp
import grpc

from rendezvousd.v1 import rendezvous_pb2 as pb
from tests.bench import scale
from tests.bench.report import median
from tests.support.ports import free_port

WATCH_JOB = 64  # streams that receive the whole job after each change; a job has no more
WATCH_EVENTS = 136
JOB = "swarm"
OPTIONS = [("grpc.max_receive_message_length", -1), ("grpc.enable_http_proxy", 0)]
BOUND_PERCENT = 5.0  # of a core


def run(nodes: Sequence[int], repeat: int, idle_s: float) -> dict[str, list[scale.Figures]]:
    """Measure each size and print the CPU that watchers add. Return all figures, by size."""
    found: dict[str, list[scale.Figures]] = {}
    for size in nodes:
        runs = found[str(size)] = []
        for _ in range(repeat):
            http_port = free_port()
            options = (f"--http=127.0.0.1:{http_port}",)
            runs.append(scale.measure("daemon", size, idle_s, options, http_port=http_port))
            print(f"    {_line(runs[-1])}", flush=True)
        added = median([it["watched_percent"] - it["idle_percent"] for it in runs])
        print(
            f"watch, {size} nodes: {WATCH_JOB + WATCH_EVENTS} watchers and a page add {added:.1f} % of a core "
            f"(at most {BOUND_PERCENT:.0f} % is wanted)",
            flush=True,
        )
    return found


def _line(figures: scale.Figures) -> str:
    return f"idle {figures['idle_percent']:.1f} %, watched {figures['watched_percent']:.1f} % of a core"


async def watch(port: int, http_port: int) -> None:
    """Watch until stdin is closed."""
    ready = asyncio.Barrier(WATCH_JOB + WATCH_EVENTS + 2)
    async with (
        grpc.aio.insecure_channel(f"127.0.0.1:{port}", options=OPTIONS) as channel,
        aiohttp.ClientSession(read_bufsize=1 << 20) as http,
    ):
        job = channel.unary_stream("/rendezvousd.v1.Operator/WatchJob")
        events = channel.unary_stream("/rendezvousd.v1.Operator/WatchEvents")
        past = [event async for event in events(pb.WatchEventsRequest(run_id=JOB).SerializeToString())]
        follow = pb.WatchEventsRequest(run_id=JOB, follow=True).SerializeToString()
        reads = [_read(job(pb.GetJobRequest(run_id=JOB).SerializeToString()), 1, ready) for _ in range(WATCH_JOB)]
        reads += [_read(events(follow), len(past), ready) for _ in range(WATCH_EVENTS)]
        tasks = [asyncio.create_task(read) for read in reads]
        tasks.append(asyncio.create_task(_open_page(http, http_port, ready)))
        await ready.wait()
        print("all watch", flush=True)
        await asyncio.to_thread(sys.stdin.read)  # noqa: TID251  # ends with the parent
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def _read(call: grpc.aio.UnaryStreamCall, past: int, ready: asyncio.Barrier) -> None:
    """Read all messages. `past`: how many of them there are already."""
    async for _ in call:
        past -= 1
        if past == 0:
            await ready.wait()


async def _open_page(http: aiohttp.ClientSession, port: int, ready: asyncio.Barrier) -> None:
    for turn in itertools.count():
        async with http.get(f"http://127.0.0.1:{port}/api/job?id={JOB}") as reply:
            await reply.read()
        await (asyncio.sleep(1) if turn else ready.wait())


if __name__ == "__main__":
    with contextlib.suppress(KeyboardInterrupt):
        asyncio.run(watch(int(sys.argv[1]), int(sys.argv[2])))
