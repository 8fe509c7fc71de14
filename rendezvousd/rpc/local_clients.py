"""Recognise a client on this host that sends no proof of it: an earlier rdzvctl, grpcurl, or a program in Python."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Mapping
from pathlib import Path

from rendezvousd.common.tcp_sockets import LISTENING, TcpSocket, tcp_sockets


def is_direct_client(port: int) -> bool:
    """Return whether the connection from this local port belongs to a gRPC client that accepts no connections itself.
    A relay is not one, nor is a process that this one may not inspect. Blocks."""
    sockets = {f"socket:[{socket.inode}]": socket for socket in tcp_sockets() if socket.inode}
    if not sockets:  # the kernel does not show them
        return False
    listening = {name for name, socket in sockets.items() if socket.state == LISTENING}
    calling = _calling(port, sockets, listening)
    for process in Path("/proc").glob("[0-9]*") if calling else ():
        with contextlib.suppress(OSError):
            if calling <= (files := _open_files(process)):
                return not files & listening and _uses_grpc(process)
    return False


def _calling(port: int, sockets: Mapping[str, TcpSocket], listening: set[str]) -> set[str]:
    """Return the sockets that may be the caller's. Linux gives one local port to connections to different servers."""
    own_files = _open_files(Path("/proc/self"))
    own_ports = {sockets[name].local.port for name in listening & own_files}
    from_port = {name for name, socket in sockets.items() if socket.local.port == port} - own_files
    to_us = {name for name in from_port if sockets[name].remote.port in own_ports}
    return to_us or from_port  # a firewall may have redirected the connection


def _open_files(process: Path) -> set[str]:
    found = set()
    for descriptor in (process / "fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            found.add(os.readlink(descriptor))
    return found


def _uses_grpc(process: Path) -> bool:
    return (process / "comm").read_bytes() == b"grpcurl\n" or b"/cygrpc." in (process / "maps").read_bytes()
