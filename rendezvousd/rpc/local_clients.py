"""Recognise a client on this host that sends no proof of it: an earlier rdzvctl, grpcurl, or a program in Python."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from pathlib import Path

from rendezvousd.common.tcp_sockets import LISTENING, TcpSocket, sockets_in, tcp_sockets


def is_direct_client(port: int) -> bool:
    """Return whether the connection from this local port belongs to a gRPC client that accepts no connections itself.
    A relay is not one, nor is a process that this one may not inspect. Blocks."""
    sockets = {socket.inode: socket for socket in tcp_sockets() if socket.inode}
    if not sockets:  # the kernel does not show them
        return False
    listening = {inode for inode, socket in sockets.items() if socket.state == LISTENING}
    calling = _calling(port, sockets, listening)
    for process in Path("/proc").glob("[0-9]*") if calling else ():
        with contextlib.suppress(OSError):
            if calling <= (held := sockets_in(process)):
                return not held & listening and _uses_grpc(process)
    return False


def _calling(port: int, sockets: Mapping[int, TcpSocket], listening: set[int]) -> set[int]:
    """Return the sockets that may be the caller's. Linux gives one local port to connections to different servers."""
    own = sockets_in(Path("/proc/self"))
    own_ports = {sockets[inode].local.port for inode in listening & own}
    from_port = {inode for inode, socket in sockets.items() if socket.local.port == port} - own
    to_us = {inode for inode in from_port if sockets[inode].remote.port in own_ports}
    return to_us or from_port  # a firewall may have redirected the connection


def _uses_grpc(process: Path) -> bool:
    return (process / "comm").read_bytes() == b"grpcurl\n" or b"/cygrpc." in (process / "maps").read_bytes()
