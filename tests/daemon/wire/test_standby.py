"""Two daemons on one etcd, and what each reports to probes and people."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc

from rendezvousd.backends.etcd import DEFAULT_PREFIX
from rendezvousd.backends.etcd_client import Access
from rendezvousd.etcd_pb import etcd_pb2 as pb_etcd
from rendezvousd.v1 import rendezvous_pb2 as pb
from tests.support.daemon import DaemonProcess, daemon
from tests.support.e2e.harness import until
from tests.support.etcd import connected, etcd
from tests.support.in_thread import in_thread
from tests.support.wire.ctl import started
from tests.support.wire.node import cast

SERVING, NOT_SERVING = health_pb2.HealthCheckResponse.SERVING, health_pb2.HealthCheckResponse.NOT_SERVING
SERVICES = ("", "rendezvousd.v1.Rendezvous", "rendezvousd.v1.Operator", "rendezvousd.v1.Store", "liveness")


def health(served: DaemonProcess) -> list[int]:
    with grpc.insecure_channel(served.endpoint, options=[("grpc.enable_http_proxy", 0)]) as channel:
        stub = health_pb2_grpc.HealthStub(channel)
        return [stub.Check(health_pb2.HealthCheckRequest(service=name), timeout=30).status for name in SERVICES]


async def train(served: DaemonProcess, job: str = "job") -> None:
    """Let a node run a round, and leave it without a word."""
    async with cast(served.endpoint) as make:
        node = make(job, "a", "1")
        await node.open()
        await node.offer(after="")
        await node.assigned()


@contextlib.contextmanager
def stream(served: DaemonProcess, method: str, request: Any, reply: Any) -> Iterator[Any]:
    """Open a stream of the Operator service."""
    with grpc.insecure_channel(served.endpoint, options=[("grpc.enable_http_proxy", 0)]) as channel:
        watch = channel.unary_stream(f"/rendezvousd.v1.Operator/{method}", response_deserializer=reply.FromString)
        yield watch(request.SerializeToString(), timeout=30)


def events(served: DaemonProcess) -> list[str]:
    """Return what the daemon knows to have happened to the job."""
    with stream(served, "WatchEvents", pb.WatchEventsRequest(), pb.JobEvent) as found:
        return [event.text for event in found]


def why_it_ends(watching: Any) -> str:
    """Read a stream to its end, which must be an error."""
    with pytest.raises(grpc.RpcError) as error:
        for _ in watching:
            pass
    assert error.value.code() is grpc.StatusCode.UNAVAILABLE, error.value
    return str(error.value.details())


async def depose(access: Access) -> None:
    """Remove the leader's key. The daemon notices it at its next write."""
    async with connected(access) as client:
        key = pb_etcd.RequestOp(delete_range=pb_etcd.DeleteRangeRequest(key=f"{DEFAULT_PREFIX}/leader".encode()))
        await client.txn(pb_etcd.TxnRequest(success=[key]))


def test_only_the_leader_serves_and_a_standby_is_alive(tmp_path: Path) -> None:
    leads, lives = [SERVING] * 5, [NOT_SERVING] * 4 + [SERVING]
    with etcd(tmp_path) as cluster:
        options = ("--backend=etcd", f"--etcd-endpoints={','.join(cluster.endpoints)}", "--reconnect-grace=60")
        with daemon(tmp_path, *options) as first:
            until(lambda: health(first) == leads, "the first daemon leads")
            with daemon(tmp_path, *options) as second:
                until(lambda: f"stands by: the daemon at {first.endpoint} leads" in second.text(), "it stands by")
                assert health(second) == lives
                assert f"listens on {second.endpoint} (etcd)" in second.text()
                assert "serves on" not in second.text()
                asyncio.run(train(first))
                trained_at = time.monotonic()
                time.sleep(0.5)  # more than the failover takes
                first.process.terminate()
                until(lambda: health(second) == leads, "the second daemon leads")
                passed_ms = 1000 * (time.monotonic() - trained_at)
                with stream(second, "WatchJob", pb.GetJobRequest(run_id="job"), pb.JobView) as views:
                    view = next(views)
                assert view.age_ms > passed_ms - 50, "the job is as old as before"
                assert view.round_age_ms > passed_ms - 50
                texts = events(second)
                assert texts[:2] == ["node a joins from 127.0.0.1", "round 1 formed: 1 node, 1 rank"]
                assert "another daemon leads from now on" in texts
                until(lambda: f"serves on {second.endpoint} (etcd)" in second.text(), "it prints so")


def test_a_leader_whose_late_write_is_refused_ends_its_streams_and_leads_again(tmp_path: Path) -> None:
    async def watch_and_depose(stack: contextlib.ExitStack) -> tuple[Any, Any]:
        """The node stays until the key is removed, so the write of its loss is late. Its peer rules out a reset."""
        async with cast(served.endpoint) as make:
            leaving = make("job", "a", "2")
            await started(leaving, make("job", "b", "2"))
            follow, job = pb.WatchEventsRequest(follow=True), pb.GetJobRequest(run_id="job")
            following = stack.enter_context(stream(served, "WatchEvents", follow, pb.JobEvent))
            watching = stack.enter_context(stream(served, "WatchJob", job, pb.JobView))
            next(following), next(watching)
            await depose(cluster.access())
            await leaving.close()
            await in_thread(until, lambda: "its late write was refused" in served.text(), "the lost node was written")
        return following, watching

    with etcd(tmp_path) as cluster:
        options = ("--backend=etcd", f"--etcd-endpoints={','.join(cluster.endpoints)}", "--leader-ttl=30")
        with daemon(tmp_path, *options) as served:
            until(lambda: health(served)[0] == SERVING, "the daemon leads")
            with contextlib.ExitStack() as stack:
                following, watching = asyncio.run(watch_and_depose(stack))
                assert "has stopped serving" in why_it_ends(following)
                assert why_it_ends(watching)
            until(lambda: served.text().count("serves on") == 2, "it is elected again")
            asyncio.run(train(served, "another"))
