"""The launcher's side of recovery inside the process, with sockets in place of workers."""

from __future__ import annotations

import asyncio
import os
import socket
from typing import Any

from rdzv.launcher.survivors import Survivors
from rdzv.processes.bare.wire import Channel
from rendezvousd import aio

PAUSE_S, LIMIT_S = 0.01, 60.0


class FakeWorker:
    """The other end of a worker's socket."""

    def __init__(self, survivors: Survivors, local_rank: int, **env: str) -> None:
        (fd,) = survivors.connect("r1", local_rank, env)
        self._channel = Channel(socket.socket(fileno=os.dup(fd)))
        survivors.connected()

    def reports(self, word: str) -> None:
        self._channel.post({"is": word, "round": ""})

    async def receives(self) -> dict[str, Any]:
        async with aio.timeout(LIMIT_S):
            while True:
                if frames := self._channel.receive():
                    return frames[0][0]
                await asyncio.sleep(PAUSE_S)

    def dies(self) -> None:
        self._channel.close()


def test_a_worker_that_takes_part_waits_for_the_next_round_and_gets_what_has_changed() -> None:
    async def story() -> None:
        survivors = Survivors()
        worker = FakeWorker(survivors, 0, RANK="0", OLD="x", SAME="s")
        worker.reports("in")
        await asyncio.sleep(PAUSE_S)
        ending = asyncio.create_task(survivors.end_round("r1", LIMIT_S))
        assert await worker.receives() == {"do": "break", "round": "r1"}
        assert not ending.done()
        worker.reports("out")
        assert await ending == (frozenset({0}), frozenset())
        survivors.begin_round("r2", {0: {"RANK": "1", "SAME": "s"}})
        assert await worker.receives() == {"do": "form", "round": "r2", "set": {"RANK": "1"}, "unset": ["OLD"]}
        assert not survivors.waiting
        survivors.close()
        worker.dies()

    asyncio.run(story())


def test_a_worker_that_reaches_its_loop_while_the_round_ends_leaves_it_too() -> None:
    async def story() -> None:
        survivors = Survivors()
        first, late = workers = [FakeWorker(survivors, rank) for rank in range(2)]
        first.reports("in")
        await asyncio.sleep(PAUSE_S)
        ending = asyncio.create_task(survivors.end_round("r1", LIMIT_S))
        await first.receives()
        late.reports("in")
        assert await late.receives() == {"do": "break", "round": "r1"}
        for worker in workers:
            worker.reports("out")
        assert await ending == (frozenset({0, 1}), frozenset())
        survivors.dismiss()
        assert await late.receives() == {"do": "end", "text": ""}
        survivors.ended("r2", 0)
        assert survivors.waiting == {0, 1}, "that was another worker"
        survivors.ended("r1", 0)
        assert survivors.waiting == {1}
        survivors.close()
        for worker in workers:
            worker.dies()

    asyncio.run(story())


def test_a_worker_that_takes_part_learns_that_no_round_follows() -> None:
    """Otherwise it waits for the next one when its peers have gone."""

    async def story() -> None:
        survivors = Survivors()
        worker = FakeWorker(survivors, 0)
        worker.reports("in")
        await asyncio.sleep(PAUSE_S)
        survivors.dismiss()
        assert await worker.receives() == {"do": "end", "text": ""}
        survivors.close()
        worker.dies()

    asyncio.run(story())


def test_a_worker_learns_that_another_one_of_its_round_has_finished() -> None:
    """Otherwise it waits for the end of the round when its collective fails."""

    async def story() -> None:
        survivors = Survivors()
        worker = FakeWorker(survivors, 0)
        worker.reports("in")
        await asyncio.sleep(PAUSE_S)
        survivors.finished("r0")
        survivors.finished("r1")
        assert await worker.receives() == {"do": "finished", "round": "r1"}
        survivors.close()
        worker.dies()

    asyncio.run(story())


def test_only_workers_that_take_part_are_waited_for() -> None:
    async def story() -> None:
        survivors = Survivors()
        _, stuck, left, dead = workers = [FakeWorker(survivors, rank) for rank in range(4)]
        for worker in (stuck, left, dead):
            worker.reports("in")
        left.reports("done")
        await asyncio.sleep(PAUSE_S)
        ending = asyncio.create_task(survivors.end_round("r1", LIMIT_S))
        await stuck.receives()
        dead.dies()
        await asyncio.sleep(PAUSE_S)
        assert not ending.done()
        survivors.hurry()
        assert await ending == (frozenset(), frozenset({1}))
        survivors.close()
        for worker in workers:
            worker.dies()

    asyncio.run(story())
