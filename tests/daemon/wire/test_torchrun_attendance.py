"""The torchrun backend's part of the protocol, without torch's agent, because both together would race."""

from __future__ import annotations

import asyncio
from pathlib import Path

from torch.distributed.elastic.rendezvous import RendezvousParameters

from rdzv.torchrun.driver import TorchNode
from rdzv.torchrun.parameters import node_options, prepare
from rendezvousd.common import aio
from rendezvousd.v1 import rendezvous_pb2 as pb
from tests.support.daemon import daemon
from tests.support.wire.node import cast


def test_a_finished_node_is_in_no_further_round(tmp_path: Path) -> None:
    """It leaves as soon as the others start again, and does not wait for torch's agent, which may be slow."""

    async def story(endpoint: str) -> None:
        params = RendezvousParameters("rendezvousd", endpoint, "job", 1, 2, last_call_timeout=30)
        node = TorchNode(*prepare(node_options(params, None, None, {})))
        async with aio.TaskGroup() as group, cast(endpoint) as make:
            group.create_task(node.run())
            # the round waits for both in any order, and its store is the real one
            other = make("job", "other", "1:2", node_rank=1, timeouts=pb.Timeouts(last_call_ms=30_000))
            await other.open()
            await other.offer()
            seat, _ = await node.next_assignment()
            await other.assigned(1)
            assert seat.group_size == 2
            await node.started()
            await node.succeeded()
            await other.hold(pb.STOPPED, 0)
            await other.offer()
            assert (await other.assigned(2)).group_size == 1
            await node.wait_for_others()
            await node.close()

    with daemon(tmp_path) as served:
        asyncio.run(story(served.endpoint))
