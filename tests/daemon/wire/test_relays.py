"""A hosted daemon without a token serves the operators of its own host. A relay's clients may be anywhere."""

from __future__ import annotations

import socket
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import grpc
import pytest

from rdzv.net.channels import OPTIONS
from rdzv.net.endpoints import parse_endpoints
from rdzv.operator.client import Client
from rendezvousd.common import presence
from rendezvousd.common.calls import OPERATOR
from rendezvousd.rpc.local_clients import is_direct_client
from rendezvousd.v1 import rendezvous_pb2 as pb
from tests.support.daemon import daemon
from tests.support.proxy import threaded_proxy

LIST = f"/{OPERATOR}/ListJobs"
CALLER = """
import socket, sys, {module}
own = socket.socket()
own.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
own.bind(("127.0.0.1", {source}))
own.connect(("127.0.0.1", {target}))
print(own.getsockname()[1], flush=True)
sys.stdin.read()
"""


@pytest.mark.parametrize("more", [(), ("--share-port",)])
def test_a_relay_does_not_make_an_operator_local(tmp_path: Path, more: tuple[str, ...]) -> None:
    with (
        daemon(tmp_path, "--only-job=job", "--hosted-by=a", *more) as served,
        threaded_proxy(served.port) as relay,
        grpc.insecure_channel(relay.endpoint, OPTIONS) as channel,
    ):
        for metadata in ((), ((presence.KEY, "of another host"),), ((presence.KEY, "x" * 500),)):
            with pytest.raises(grpc.RpcError, match="only its own host"):
                channel.unary_unary(LIST)(b"", metadata=metadata)
        rdzvctl = Client(parse_endpoints(relay.endpoint))
        assert not rdzvctl.call("ListJobs", pb.ListJobsRequest(), pb.ListJobsReply).jobs
        rdzvctl.close()
        earlier = f"import grpc; grpc.insecure_channel({served.endpoint!r}, {OPTIONS}).unary_unary({LIST!r})(b'')"
        assert subprocess.run([sys.executable, "-c", earlier], check=False).returncode == 0


@contextmanager
def caller(module, source, target):
    """Yield the local port of another process that has imported a module, and is connected to the port `target`."""
    code = CALLER.format(module=module, source=source, target=target)
    with subprocess.Popen([sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        yield int(process.stdout.readline())


@pytest.mark.parametrize(("ours", "other", "is_direct"), [("grpc", "json", True), ("json", "grpc", False)])
def test_a_connection_from_the_same_port_to_another_server_does_not_count(tmp_path, ours, other, is_direct):
    with (
        socket.create_server(("127.0.0.1", 0)) as own_server,
        daemon(tmp_path) as other_server,
        caller(ours, 0, own_server.getsockname()[1]) as port,
        caller(other, port, other_server.port),
    ):
        assert is_direct_client(port) is is_direct
