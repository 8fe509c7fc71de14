"""rdzvctl changes jobs and hosts."""

from __future__ import annotations

import asyncio
from pathlib import Path

from rendezvousd.v1 import rendezvous_pb2 as pb
from tests.support.daemon import daemon
from tests.support.wire.ctl import Rdzvctl
from tests.support.wire.node import cast


def test_a_job_is_scaled_its_nodes_are_drained_and_a_host_is_cordoned(tmp_path: Path) -> None:
    async def story(endpoint: str) -> None:
        rdzvctl = Rdzvctl(endpoint)
        async with cast(endpoint) as make:
            a, b = make("job", "a", "2"), make("job", "b", "2")
            for node in (a, b):
                await node.open()
                await node.offer(after="")
            await asyncio.gather(a.assigned(), b.assigned())

            asked = await rdzvctl("scale", "job", "1:2")
            assert (asked.code, "add --yes" in asked.error) == (2, True)
            assert (
                await rdzvctl("scale", "job", "1:2", "--yes", "--grace=5s")
            ).out == "job runs on 1 to 2 nodes from now on.\n"
            assert (await rdzvctl("scale", "job", "3:2", "--yes")).code == 2
            assert (await rdzvctl("set", "job", "max_restarts=7", "--yes")).code == 0
            assert "expected max_restarts=N" in (await rdzvctl("set", "job", "restarts=7", "--yes")).error

            assert (await rdzvctl("drain", "b", "--yes", "--grace=0", "--reason=new disk")).code == 0
            gone = await b.until(lambda it: it.HasField("removed"))
            assert (gone.removed.exit_code, gone.removed.reason.startswith("new disk")) == (93, True)
            await b.hold(pb.STOPPED, 0)
            await b.close()
            await a.stopped()
            assert (await a.assigned(2)).max_restarts == 7

            refused = await rdzvctl("cordon", "gpu-1", "--reason=new disk")
            assert "The daemon keeps this in memory" in refused.out
            assert (await rdzvctl("cordon")).out.startswith("gpu-1: new disk (")
            assert (await rdzvctl("uncordon", "gpu-1")).code == 0
            assert (await rdzvctl("cordon")).out == "No host is cordoned.\n"

    with daemon(tmp_path, "--backend=memory") as served:
        asyncio.run(story(served.endpoint))
