"""The page's data, metrics and health checks (--http), from a real daemon."""

from __future__ import annotations

import asyncio
import contextlib
import json
import re
import socket
import ssl
import subprocess
import sys
from pathlib import Path

import grpc
import pytest
from prometheus_client.parser import text_string_to_metric_families

from rendezvousd.http.server import IDLE_MAX
from rendezvousd.v1 import rendezvous_pb2 as pb
from tests.support.certificates import make_certificate, make_certificates
from tests.support.daemon import DaemonProcess, daemon
from tests.support.e2e.harness import until
from tests.support.in_thread import in_thread
from tests.support.ports import free_port
from tests.support.wire.http_client import get
from tests.support.wire.node import arrive, cast


def samples(port: int) -> dict[str, float]:
    """Return all metrics by name and labels."""
    _, text = get(port, "/metrics")
    found = {}
    for family in text_string_to_metric_families(text):
        for sample in family.samples:
            labels = ",".join(f"{name}={value}" for name, value in sorted(sample.labels.items()))
            found[f"{sample.name}{{{labels}}}"] = sample.value
    return found


async def break_a_round(served: DaemonProcess, port: int) -> None:
    """Let two nodes form a round, and one of them fail; then both run the next round."""
    async with cast(served.endpoint) as make:
        a, b = make("job", "a", "2", slots=2, max_restarts=3), make("job", "b", "2", max_restarts=3)
        await arrive(a, b)
        await asyncio.gather(a.assigned(), b.assigned())
        await b.hold(pb.FAILED, 0, pb.Failure(rank=2, exit_code=1, text="ValueError: loss is nan"))
        await asyncio.gather(a.stopped(), b.stopped())
        await asyncio.gather(a.assigned(2), b.assigned(2))
        async with grpc.aio.insecure_channel(served.endpoint) as channel:
            with pytest.raises(grpc.aio.AioRpcError, match="there is no job 'other'"):
                await channel.unary_unary("/rendezvousd.v1.Operator/GetJob")(b"\x0a\x05other")
        await in_thread(_look, port)


def _look(port: int) -> None:
    until(lambda: samples(port)["rendezvousd_recovery_seconds_count{}"] == 1, "the last reports have arrived")
    status, text = get(port, "/api/job?id=job")
    state = json.loads(text)
    assert (status, state["job"]["phase"], state["job"]["ranks"], state["job"]["restarts"]) == (
        200,
        "running",
        3,
        [1, 3],
    )
    assert [row[:4] for row in state["nodes"]] == [["a", "running", 0, 1], ["b", "running", 2, 2]]
    assert [event[2] for event in state["events"]][-3:] == ["round formed", "round broke", "round formed"]
    assert json.loads(get(port, "/api/job")[1])["jobs"][0]["id"] == "job"
    found = samples(port)
    assert found["rendezvousd_jobs{state=running}"] == 1
    assert found["rendezvousd_nodes{state=running}"] == 2
    assert found["rendezvousd_rounds_total{}"] == 2
    assert found["rendezvousd_round_breaks_total{cause=worker failed}"] == 1
    assert found["rendezvousd_leader{}"] == 1
    assert found["rendezvousd_restarts_used{}"] == 1
    assert found["rendezvousd_activity_seconds_count{activity=starting}"] == 2
    assert found["rendezvousd_job_time_seconds_total{activity=training,cause=worker failed}"] >= 0
    assert found["rendezvousd_rpc_calls_total{code=NOT_FOUND,method=Operator/GetJob}"] == 1
    assert found["rendezvousd_job_state{run_id=job,state=running,token=}"] == 1
    numbers = [found[f"rendezvousd_job_{name}{{run_id=job,token=}}"] for name in ("nodes", "round", "restarts_used")]
    assert numbers == [2, 2, 1]
    assert not any({"a", "b"} & set(re.findall(r"=([^,}]*)", name)) for name in found), "no label names a node"


def test_a_job_is_shown_and_counted(tmp_path: Path) -> None:
    port = free_port()
    events = tmp_path / "events.json"
    with daemon(tmp_path, f"--http=127.0.0.1:{port}", f"--event-log={events}") as served:
        assert get(port, "/healthz") == (200, "ok\n")
        assert get(port, "/readyz") == (200, "serves 0 jobs\n")
        assert get(port, "/api/job?id=other")[0] == 404
        assert "<title>rendezvousd</title>" in get(port, "/")[1]
        assert get(port, "/static/server.py")[0] == 404
        asyncio.run(break_a_round(served, port))
    assert [json.loads(line)["kind"] for line in events.read_text().splitlines()][2:5] == [
        "round-formed",
        "round-broke",
        "round-formed",
    ]


def test_the_address_of_all_interfaces_is_reached_by_ipv4(tmp_path: Path) -> None:
    port = free_port()
    with daemon(tmp_path, f"--http=[::]:{port}", "--insecure"):
        assert get(port, "/healthz") == (200, "ok\n")


def test_few_connections_without_a_request_stay_open(tmp_path: Path) -> None:
    port, more = free_port(), 20
    with daemon(tmp_path, f"--http=127.0.0.1:{port}"), contextlib.ExitStack() as stack:
        silent = [
            stack.enter_context(socket.create_connection(("127.0.0.1", port), 60)) for _ in range(IDLE_MAX + more)
        ]
        until(lambda: sum(map(is_closed, silent)) == more, "the oldest ones are closed")
        assert not is_closed(silent[-1])
        assert get(port, "/healthz") == (200, "ok\n")


def test_the_page_uses_a_new_certificate_without_a_restart(tmp_path: Path) -> None:
    make_certificates(tmp_path)
    cert, key, port = tmp_path / "server.crt", tmp_path / "server.key", free_port()
    with daemon(tmp_path, f"--http=127.0.0.1:{port}", f"--tls-cert={cert}", f"--tls-key={key}"):
        first = cert.read_text()
        assert ssl.get_server_certificate(("127.0.0.1", port)) == first
        right = key.read_text()
        key.write_text("")  # it is being replaced
        assert ssl.get_server_certificate(("127.0.0.1", port)) == first
        key.write_text(right)
        make_certificate(tmp_path, "server")
        assert cert.read_text() != first
        until(lambda: ssl.get_server_certificate(("127.0.0.1", port)) == cert.read_text(), "the daemon has read it")


def is_closed(connection: socket.socket) -> bool:
    connection.setblocking(False)
    try:
        return connection.recv(1) == b""
    except BlockingIOError:
        return False
    except ConnectionResetError:
        return True


def test_a_port_in_use_and_a_missing_package_are_usage_errors(tmp_path: Path) -> None:
    with daemon(tmp_path) as served:
        command = [sys.executable, "-m", "rendezvousd", "--listen=127.0.0.1:0", f"--http={served.endpoint}"]
        failed = subprocess.run(command, capture_output=True, text=True, check=False)
        assert failed.returncode == 1
        assert f"--http={served.endpoint}: cannot listen there: " in failed.stderr
    hidden = "import sys; sys.modules['aiohttp'] = None; from rendezvousd.cli import main; main()"
    command = [sys.executable, "-c", hidden, "--listen=127.0.0.1:0", "--http=127.0.0.1:0"]
    failed = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (failed.returncode, " 'rendezvousd[http]'" in failed.stderr) == (2, True)
