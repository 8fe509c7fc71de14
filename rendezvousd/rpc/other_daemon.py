"""Which daemon already has a port that this one should listen on."""

from __future__ import annotations

import grpc

from rendezvousd.common.addresses import format_endpoint
from rendezvousd.common.calls import GET_DAEMON, serialize
from rendezvousd.common.tcp_sockets import LISTENING, other_listener, tcp_sockets
from rendezvousd.v1 import rendezvous_pb2 as pb

ASK_S = 1.0
WILDCARDS = {"0.0.0.0": "127.0.0.1", "::": "::1"}


def describe_listener(port: int, token: str) -> str:
    """Return which daemon listens on this port of this host, for an error text; empty: no daemon answers. `token`: it
    may have the same one, unless it is another user's. Blocks."""
    metadata = (("authorization", f"Bearer {token}"),) if token and other_listener(port) is None else ()
    for listening in (str(it.local.address) for it in tcp_sockets(port) if it.state == LISTENING):
        address = WILDCARDS.get(listening, listening)
        with grpc.insecure_channel(format_endpoint(address, port), options=(("grpc.enable_http_proxy", 0),)) as channel:
            call = channel.unary_unary(GET_DAEMON, serialize, pb.DaemonView.FromString)
            try:
                view: pb.DaemonView = call(pb.GetDaemonRequest(), timeout=ASK_S, metadata=metadata)
            except grpc.RpcError:
                continue
        if view.run_id:
            return f"the launcher of node {view.hosted_by} hosts a daemon there, for job {view.run_id!r}"
        return "another rendezvousd serves there"
    return ""
