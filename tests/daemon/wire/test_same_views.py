"""With etcd or a folder, a new leader shows a job as the last one did."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any

import grpc
import pytest
from google.protobuf.json_format import MessageToDict

from rendezvousd.v1 import rendezvous_pb2 as pb
from tests.support.daemon import daemon
from tests.support.etcd import connected, etcd
from tests.support.in_thread import in_thread
from tests.support.ports import free_port
from tests.support.wire.http_client import get
from tests.support.wire.node import WireNode, arrive, cast

Stored = Callable[[], Awaitable[bytes]]

OPERATOR = "/rendezvousd.v1.Operator"
TRACEBACK = "Traceback (most recent call last):\nValueError: loss is nan"
# These grow with time. The ages of the job and of its round are compared apart.
CLOCKS = {"age", "roundAge", "now", "spent", "age_ms", "round_age_ms", "silent_ms", "state_ms", "idle_ms", "time_spent"}


@contextlib.contextmanager
def backend(name: str, directory: Path) -> Iterator[tuple[list[str], Stored]]:
    """Yield the daemon's options, and a function that returns all that it has stored."""

    async def in_folder() -> bytes:
        with contextlib.suppress(OSError, ValueError):  # the daemon replaces its files
            return max((directory / "state").glob("*/data/*"), key=os.path.getmtime).read_bytes()
        return b""

    async def in_etcd() -> bytes:
        async with connected(cluster.access()) as client:
            return b"".join(found.value for found in (await client.range(b"/", b"0")).kvs)

    if name == "folder":
        yield ["--backend=folder", f"--folder={directory}/state", "--trust-folder"], in_folder
    else:
        with etcd(directory) as cluster:
            yield ["--backend=etcd", f"--etcd-endpoints={','.join(cluster.access().endpoints)}"], in_etcd


async def until_written(stored: Stored) -> None:
    """Wait for the alert's event and the resumes of both rounds, because a daemon that ends waits only briefly."""
    while b'"alert":"checkpoint"' not in (data := await stored()) or data.count(b'"resumed":{"step":2') < 2:  # noqa: ASYNC110
        await asyncio.sleep(0.1)


async def heartbeat(node: WireNode, step: int) -> None:
    """Report the node's progress and the times of its start, and wait for the reply."""
    startup = pb.Startup(round=node.state.watermark.round, start_ms=1500, resumed_step=2)
    await node.heartbeat(progress=pb.Progress(workers=1, step=step), startup=startup)
    await node.answered(0)  # `until` would send heartbeats without progress, which clear it


async def have_a_history(a: WireNode, b: WireNode) -> None:
    """Fail in round 1, and go back in round 2, with an alert of a node and one of the daemon."""
    for node, version in ((a, "2.9"), (b, "2.10")):
        node.state.description.traits.add(name="torch", value=version)
    await arrive(a, b)
    await asyncio.gather(a.assigned(), b.assigned())
    await heartbeat(a, 5)
    b.state.work.reached.CopyFrom(pb.Reached(round=1, step=5))
    await b.hold(pb.FAILED, 0, pb.Failure(rank=1, exit_code=1, text=TRACEBACK, pid=77))
    await asyncio.gather(a.stopped(), b.stopped())
    await asyncio.gather(a.assigned(2), b.assigned(2))
    b.state.work.went_back.CopyFrom(pb.WentBack(from_step=5, to_step=2))
    b.state.work.alerts.add(kind="checkpoint", text="no checkpoint for an hour", round=2)
    await heartbeat(b, 3)
    await a.until(lambda desired: bool(desired.work.went_back), "the lost steps")
    await heartbeat(a, 3)


async def views(endpoint: str, port: int) -> dict[str, Any]:
    """Return all that operators and the dashboard can read about the job."""
    request = pb.GetJobRequest(run_id="job").SerializeToString()
    async with grpc.aio.insecure_channel(endpoint) as channel:
        messages = {
            "GetJob": pb.JobView.FromString(await channel.unary_unary(f"{OPERATOR}/GetJob")(request)),
            "GetStartups": pb.GetStartupsReply.FromString(
                await channel.unary_unary(f"{OPERATOR}/GetStartups")(request)
            ),
            "ListJobs": pb.ListJobsReply.FromString(await channel.unary_unary(f"{OPERATOR}/ListJobs")(b"")),
        }
        events = [pb.JobEvent.FromString(it) async for it in channel.unary_stream(f"{OPERATOR}/WatchEvents")(request)]
    found: dict[str, Any] = {
        name: MessageToDict(message, preserving_proto_field_name=True) for name, message in messages.items()
    }
    found["WatchEvents"] = [MessageToDict(event) for event in events if event.kind != pb.JOB_EVENT_DAEMON_LEADS]
    for path in ("/api/job", "/api/job?id=job", "/api/round?id=job&number=1", "/api/round?id=job&number=2"):
        found[path] = json.loads((await in_thread(get, port, path))[1])
    page = found["/api/job?id=job"]
    page["events"] = [row for row in page["events"] if "daemon leads" not in row]
    page["nodes"] = [row[:4] + row[6:] for row in page["nodes"]]  # without the two clocks of each node
    return found


def without_clocks(value: Any) -> Any:
    if isinstance(value, dict):
        return {name: without_clocks(inner) for name, inner in value.items() if name not in CLOCKS}
    return [without_clocks(inner) for inner in value] if isinstance(value, list) else value


@pytest.mark.parametrize("name", ["folder", "etcd"])
def test_a_new_leader_shows_the_same_job(name: str, tmp_path: Path) -> None:
    endpoint, port = f"127.0.0.1:{free_port()}", free_port()

    async def story(options: list[str], stored: Stored) -> list[dict[str, Any]]:
        seen = []
        async with cast(endpoint) as make:
            a, b = make("job", "a", "2", max_restarts=3), make("job", "b", "2", max_restarts=3)
            for is_first in (True, False):
                with daemon(tmp_path, *options, f"--http=127.0.0.1:{port}", listen=endpoint):
                    await leads(endpoint)
                    await (have_a_history(a, b) if is_first else reconnect(a, b))
                    await until_written(stored)
                    seen.append(await views(endpoint, port))
        return seen

    with backend(name, tmp_path) as (options, stored):
        before, after = asyncio.run(story(options, stored))
    kinds = [event["kind"] for event in before["WatchEvents"]]
    assert (kinds.count("JOB_EVENT_WENT_BACK"), kinds.count("JOB_EVENT_ALERT")) == (1, 2)
    assert before["/api/round?id=job&number=1"]["output"] == TRACEBACK
    points = [page["/api/job?id=job"]["timeline"].pop("points") for page in (before, after)]
    assert points[0][:3] == points[1][:3]
    assert [step for _, _, step in points[0]][:3] == [5, 5, 3]
    assert without_clocks(after) == without_clocks(before)
    for age in ("age_ms", "round_age_ms"):
        assert int(after["GetJob"][age]) > int(before["GetJob"][age])


async def leads(endpoint: str) -> None:
    async with grpc.aio.insecure_channel(endpoint) as channel:
        ask = channel.unary_unary("/rendezvousd.v1.Rendezvous/GetDaemon")
        while not pb.DaemonView.FromString(await ask(b"", wait_for_ready=True)).leads:  # noqa: ASYNC110
            await asyncio.sleep(0.02)


async def reconnect(*nodes: WireNode) -> None:
    for node in nodes:
        await node.close()
        node.places.clear()
        await node.open()
        await node.until(lambda desired: desired.HasField("assigned"), "its seat")
        await heartbeat(node, 3)
