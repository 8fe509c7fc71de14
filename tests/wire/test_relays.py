"""A hosted daemon without a token serves the operators of its own host. A relay's clients may be anywhere."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import grpc
import pytest

from rdzv.net.channels import OPTIONS
from rdzv.net.endpoints import parse_endpoints
from rdzv.operator.client import Client
from rendezvousd.common import presence
from rendezvousd.common.calls import OPERATOR
from rendezvousd.v1 import rendezvous_pb2 as pb
from tests.daemon import daemon
from tests.proxy import threaded_proxy

LIST = f"/{OPERATOR}/ListJobs"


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
