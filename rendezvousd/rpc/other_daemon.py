"""Which daemon already has a port that this one should listen on."""

from __future__ import annotations

import ipaddress
from collections.abc import Iterator
from typing import NamedTuple

import grpc

from rendezvousd.common.calls import GET_DAEMON, serialize
from rendezvousd.v1 import rendezvous_pb2 as pb

ASK_S = 1.0
LISTENING = "0A"  # TCP_LISTEN in /proc/net/tcp
WILDCARDS = {"0.0.0.0": "127.0.0.1", "::": "[::1]"}


class TcpSocket(NamedTuple):
    address: str  # the local one, in hex
    port: int
    remote_port: int
    state: str
    inode: int


def describe_listener(port: int, token: str) -> str:
    """Return which daemon listens on this port of this host, for an error text; empty: no daemon answers. `token`: it
    may have the same one. Blocks."""
    metadata = (("authorization", f"Bearer {token}"),) if token else ()
    for address in _listeners(port):
        with grpc.insecure_channel(f"{address}:{port}", options=(("grpc.enable_http_proxy", 0),)) as channel:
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
    """Return the addresses of this host at which a process listens on this port, as gRPC targets without the port."""
    found = []
    for socket in tcp_sockets():
        if socket.state == LISTENING and socket.port == port:
            address = socket.address
            # the kernel prints each 32-bit word in the host's byte order
            words = [bytes.fromhex(address[i : i + 8])[::-1] for i in range(0, len(address), 8)]
            text = str(ipaddress.ip_address(b"".join(words)))
            found.append(WILDCARDS.get(text, f"[{text}]" if ":" in text else text))
    return found


def tcp_sockets() -> Iterator[TcpSocket]:
    """Yield each TCP socket of this host."""
    for table in ("/proc/net/tcp", "/proc/net/tcp6"):
        try:
            with open(table) as rows:
                fields = [row.split() for row in list(rows)[1:]]
        except OSError:
            continue
        for row in fields:
            address, _, port = row[1].partition(":")
            remote_port = row[2].partition(":")[2]
            yield TcpSocket(address, int(port, 16), int(remote_port, 16), state=row[3], inode=int(row[9]))
