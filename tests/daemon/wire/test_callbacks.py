"""A node ends with a clear text if its own code fails in a callback, and ignores errors of libraries there."""

from __future__ import annotations

import asyncio
from pathlib import Path

import grpc
import pytest

from rdzv.node.agent.orders import LogLine, Topic
from rdzv.node.connection.driver import CallbackFailed, NodeDriver, WorkerOrder
from rendezvousd.common import aio
from tests.support.daemon import daemon

METHOD = "/rendezvousd.v1.Rendezvous/GetDaemon"
CALLS = 5


class IdleNode(NodeDriver):
    """A node without an agent, so each of its callbacks fails."""

    def __init__(self) -> None:
        super().__init__()
        self.lines: list[LogLine] = []

    def _log(self, line: LogLine) -> None:
        self.lines.append(line)

    def _execute_on_workers(self, order: WorkerOrder) -> None:
        raise NotImplementedError

    async def _serve_store(self, offer_id: str, address: str) -> int:
        raise NotImplementedError

    async def _close_store(self, offer_id: str) -> None:
        raise NotImplementedError


@pytest.mark.parametrize("arguments", [(), ("unexpected",)], ids=["in the callback", "in the call"])
def test_a_node_ends_if_its_own_code_fails(arguments: tuple[str, ...]) -> None:
    async def story() -> None:
        node = IdleNode()
        asyncio.get_running_loop().call_soon(node._time_passed, *arguments)  # type: ignore[arg-type]
        with pytest.raises(CallbackFailed, match=r"this launcher has a bug and cannot continue: \w+Error"):
            await aio.wait_for(node._exit, 5)
        assert node.lines == []

    asyncio.run(story())


def test_a_node_ignores_errors_of_grpc_for_another_loop_and_prints_one_warning(tmp_path: Path) -> None:
    """gRPC has one queue of events for all event loops of a process."""

    async def begin(endpoint: str) -> list[object]:
        channel = grpc.aio.insecure_channel(endpoint)
        return [channel, channel.unary_unary(METHOD)(b"")]

    async def story(endpoint: str) -> None:
        node = IdleNode()
        async with grpc.aio.insecure_channel(endpoint) as channel:
            for _ in range(2 * CALLS):  # each reads one event, of any loop
                await channel.unary_unary(METHOD)(b"")
        assert not node._exit.done()
        [line] = node.lines
        assert (line.topic, line.text) == (
            Topic.WARN,
            "ignored an error of a library: RuntimeError('Event loop is closed')",
        )

    with daemon(tmp_path) as served:
        other = asyncio.new_event_loop()
        calls = [other.run_until_complete(begin(served.endpoint)) for _ in range(CALLS)]
        other.close()
        asyncio.run(aio.wait_for(story(served.endpoint), 10))
        assert calls
