"""Simulated jobs of one node each, which run until this process ends.

python -m tests.bench.small_jobs ENDPOINT JOBS
"""

import asyncio
import sys

from rendezvousd.v1 import rendezvous_pb2 as pb
from tests.support.wire.node import arrive, cast

VICTIMS = ("drain", "remove", "close")  # the jobs and their nodes are named after the command that will end them


async def _job(make, number, running):
    name = f"{VICTIMS[number % len(VICTIMS)]}{number // len(VICTIMS)}"
    await asyncio.sleep(number / 100)
    await arrive(node := make(name, name, "1"))
    await node.assigned()
    await node.hold(pb.RUNNING, 1)
    running.put_nowait(name)
    while True:
        await asyncio.sleep(node.desired_state.heartbeat_ms / 1000)
        await node.report()


async def _jobs(endpoint, count):
    running = asyncio.Queue()
    async with cast(endpoint) as make:
        jobs = asyncio.gather(*(_job(make, number, running) for number in range(count)))
        for _ in range(count):
            await running.get()
        print("all run", flush=True)
        await jobs


if __name__ == "__main__":
    asyncio.run(_jobs(sys.argv[1], int(sys.argv[2])))
