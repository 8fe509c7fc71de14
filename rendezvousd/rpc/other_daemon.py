"""Which daemon already has a port that this one should listen on."""

from __future__ import annotations

import grpc

from rendezvousd.common.addresses import format_endpoint
from rendezvousd.common.calls import GET_DAEMON, serialize
from rendezvousd.v1 import rendezvous_pb2 as pb

ASK_S = 1.0
WILDCARDS = {"0.0.0.0": "127.0.0.1", "::": "::1"}


def describe_listener(port: int, token: str) -> str:
    """Return which daemon listens on this port of this host, for an error text; empty: no daemon answers. `token`: it
    may have the same one. Blocks."""
    metadata = (("authorization", f"Bearer {token}"),) if token else ()
    for address in _listeners(port):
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


def _listeners(port: int) -> list[str]:
    """Return the addresses of this host at which a process listens on this port."""
    import psutil  # only for a port that is taken

    try:
        found = [it.laddr for it in psutil.net_connections("tcp") if it.status == psutil.CONN_LISTEN]
    except (OSError, psutil.Error):
        return []
    return [WILDCARDS.get(it.ip, it.ip) for it in found if it.port == port]
