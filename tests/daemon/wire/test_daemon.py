"""The daemon as a process: how it starts and stops, what it refuses, and the effect of a pause."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import grpc
import pytest
from grpc_health.v1 import health_pb2
from grpc_reflection.v1alpha import reflection_pb2

from rendezvousd.v1 import rendezvous_pb2 as pb
from tests.support.daemon import daemon
from tests.support.wire.node import WireNode, cast


def refused(*options: str, code: int = 2, **variables: str) -> str:
    """Run a daemon that cannot start, and exits with `code`. Return the one line that it prints."""
    done = subprocess.run(
        [sys.executable, "-m", "rendezvousd", *options],
        capture_output=True,
        text=True,
        timeout=60,
        env={**os.environ, **variables},
        check=False,
    )
    assert done.returncode == code, done
    assert "Traceback" not in done.stderr
    assert len(done.stderr.strip().splitlines()) == 1, done.stderr
    return done.stderr


def test_a_port_in_use_is_one_clear_line() -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1]
        line = refused("--listen", f"127.0.0.1:{port}", code=1)
    assert f"127.0.0.1:{port}" in line
    assert "already in use" in line


def test_a_second_daemon_on_the_same_port_is_refused(tmp_path: Path) -> None:
    with daemon(tmp_path) as first:
        assert "already in use" in refused("--listen", first.endpoint, code=1)
    with daemon(tmp_path, listen="[::]:0") as first:
        assert "already in use" in refused("--insecure", "--listen", f"[::]:{first.port}", code=1)


def test_a_second_daemon_with_the_same_token_is_no_stranger(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It asks the first one for its name, as a second launcher on the host of the endpoint does."""
    monkeypatch.setenv("RENDEZVOUSD_TOKEN", "0123456789abcdef")
    with daemon(tmp_path) as first:
        assert "another rendezvousd serves there" in refused("--listen", first.endpoint, code=1)
        assert "a call is refused" not in first.text()


@pytest.mark.parametrize(
    ("options", "word"),
    [
        (("--listen", "nonsense:port"), "nonsense:port"),
        (("--no-such-option",), "--no-such-option"),
        (("--heartbeat", "never"), "never"),
    ],
)
def test_impossible_options_are_refused_by_name(options: tuple[str, ...], word: str) -> None:
    assert word in refused(*options)


def test_an_address_that_may_come_later_lets_systemd_start_the_daemon_again() -> None:
    line = refused("--insecure", "--listen", "192.0.2.1:29400", code=1)
    assert "this host does not have this address" in line
    assert "no.such.host.invalid" in refused("--insecure", "--listen", "no.such.host.invalid:29400", code=1)


def test_a_misspelled_variable_is_refused() -> None:
    assert "RENDEZVOUSD_HEARTBEET" in refused(RENDEZVOUSD_HEARTBEET="1")


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_it_informs_its_nodes_when_it_stops_and_exits_with_0(tmp_path: Path, number: signal.Signals) -> None:
    async def story(served_endpoint: str, stop: Callable[[], None]) -> None:
        async with cast(served_endpoint) as make:
            a = make("job", "a", "2")
            await a.open()
            await a.until(lambda p: p.HasField("waiting"))
            stop()
            error = await a.ended()
            assert error.code() == grpc.StatusCode.UNAVAILABLE
            assert "shutting down" in (error.details() or "")

    with daemon(tmp_path, forked=False) as served:
        asyncio.run(story(served.endpoint, lambda: served.send(number)))
        assert served.process.wait(30) == 0
    assert "Traceback" not in served.text()


def test_it_prints_one_line_when_it_serves(tmp_path: Path) -> None:
    with daemon(tmp_path, forked=False) as served:
        assert served.text().strip().endswith(f"serves on {served.endpoint} (local)")
        assert len(served.text().splitlines()) == 1


def test_a_pause_of_the_daemon_loses_no_node(tmp_path: Path) -> None:
    async def story(make: Callable[..., WireNode], pause: Callable[[], None]) -> None:
        a, b = make("job", "a", "2"), make("job", "b", "2")
        for node in (a, b):
            await node.open()
            await node.offer(after="")
        await asyncio.gather(a.assigned(), b.assigned())
        pause()
        assert await asyncio.gather(round_of(a), round_of(b)) == [1, 1]

    async def round_of(node: WireNode) -> int:
        seq = node.state.seq + 1
        await node.report()
        await node.until(lambda state: state.ack_seq >= seq or node.error is not None)
        if node.error is not None:  # a ping was on its way when the daemon stopped. A launcher reconnects too
            node.places.clear()
            await node.open()
            await node.until(lambda _: True, "a reply")
        return node.desired_state.assigned.round

    with daemon(tmp_path, long_leases=False) as served:

        def pause() -> None:
            served.send(signal.SIGSTOP)
            time.sleep(8)  # longer than the lease, because the test is about the pause
            served.send(signal.SIGCONT)

        async def scene() -> None:
            async with cast(served.endpoint) as make:
                await story(make, pause)

        asyncio.run(scene())


def test_sighup_is_logged_and_ends_nothing(tmp_path: Path) -> None:
    with daemon(tmp_path) as served:
        served.send(signal.SIGHUP)
        deadline = time.monotonic() + 30
        while "got SIGHUP" not in served.text():
            assert time.monotonic() < deadline
            time.sleep(0.05)
        with grpc.insecure_channel(served.endpoint) as channel:
            grpc.channel_ready_future(channel).result(timeout=30)


def test_health_and_reflection_reply(tmp_path: Path) -> None:
    with daemon(tmp_path) as served, grpc.insecure_channel(served.endpoint) as channel:
        check = channel.unary_unary(
            "/grpc.health.v1.Health/Check",
            request_serializer=health_pb2.HealthCheckRequest.SerializeToString,
            response_deserializer=health_pb2.HealthCheckResponse.FromString,
        )
        for service in ("", "rendezvousd.v1.Rendezvous", "rendezvousd.v1.Operator", "rendezvousd.v1.Store"):
            answer = check(health_pb2.HealthCheckRequest(service=service), timeout=30)
            assert answer.status == health_pb2.HealthCheckResponse.SERVING
        info = channel.stream_stream(
            "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo",
            request_serializer=reflection_pb2.ServerReflectionRequest.SerializeToString,
            response_deserializer=reflection_pb2.ServerReflectionResponse.FromString,
        )
        replies = info(iter([reflection_pb2.ServerReflectionRequest(list_services="")]), timeout=30)
        names = {service.name for service in next(iter(replies)).list_services_response.service}
        assert {"rendezvousd.v1.Rendezvous", "rendezvousd.v1.Operator", "rendezvousd.v1.Store"} <= names


def test_many_jobs_do_not_disturb_each_other(tmp_path: Path) -> None:
    async def scene(endpoint: str) -> None:
        async with cast(endpoint) as make:
            pairs = [(make(f"job{i}", "a", "2"), make(f"job{i}", "b", "2")) for i in range(20)]
            for pair in pairs:
                for node in pair:
                    await node.open()
                    await node.offer(after="")
            await asyncio.gather(*(node.assigned(1) for pair in pairs for node in pair))
            victim = pairs[7][0]
            await victim.hold(pb.FAILED, 0, pb.Failure(rank=0, exit_code=1))
            await victim.until(lambda p: not p.active_round_uid)
            for i, pair in enumerate(pairs):
                if i != 7:
                    for node in pair:
                        seq = node.state.seq + 1
                        await node.report()
                        desired_state = await node.until(lambda p, seq=seq: p.ack_seq >= seq)  # type: ignore[misc]
                        assert desired_state.assigned.round == 1

    with daemon(tmp_path) as served:
        asyncio.run(scene(served.endpoint))
