"""Run rdzvctl inside a test, beside nodes that the test controls."""

from __future__ import annotations

import asyncio
import contextlib
import io
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from rdzv import ctl
from rendezvousd.v1 import rendezvous_pb2 as pb
from tests.support.daemon import DaemonProcess
from tests.support.in_thread import in_thread
from tests.support.wire.node import WAIT_S, WireNode, arrive, cast

Make = Callable[..., WireNode]


@dataclass(frozen=True)
class Ended:
    code: int
    out: str
    error: str


class Rdzvctl:
    """Runs commands against one endpoint, one at a time."""

    def __init__(self, endpoint: str) -> None:
        self.endpoint = endpoint

    async def __call__(self, *arguments: str) -> Ended:
        return await in_thread(self.run, *arguments)

    def run(self, *arguments: str) -> Ended:
        out, error = io.StringIO(), io.StringIO()
        with contextlib.redirect_stdout(out), contextlib.redirect_stderr(error):
            code = ctl.run(arguments, {"RENDEZVOUSD_ENDPOINT": self.endpoint})
        return Ended(int(code), out.getvalue(), error.getvalue())

    async def shows(self, wanted: str, *arguments: str) -> str:
        """Run the command until it prints this text. Return its output."""
        give_up_at = time.monotonic() + WAIT_S
        while wanted not in (ended := await self(*arguments)).out:
            assert time.monotonic() < give_up_at, ended
            await asyncio.sleep(0.1)
        return ended.out


def play(served: DaemonProcess, story: Callable[[Rdzvctl, Make], Awaitable[None]]) -> None:
    async def scene() -> None:
        async with cast(served.endpoint) as make:
            await story(Rdzvctl(served.endpoint), make)

    asyncio.run(scene())


async def started(*nodes: WireNode) -> None:
    """Let the nodes join and run their next round."""
    await arrive(*nodes)
    await asyncio.gather(*(node.assigned() for node in nodes))


async def fail(node, text):
    await node.hold(pb.FAILED, 0, pb.Failure(exit_code=3, text=text))
    await node.until(lambda state: state.HasField("ended"))
    node.state.outcome_seen = node.desired_state.job_uid
    await node.until(lambda state: state.ended.may_exit)
