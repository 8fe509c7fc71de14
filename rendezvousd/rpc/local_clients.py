"""Recognise a client on this host that sends no proof of it: an earlier rdzvctl, grpcurl, or a program in Python."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

from rendezvousd.common.text_files import read_or_empty

LISTENING = "0A"  # TCP_LISTEN in /proc/net/tcp


class TcpSocket(NamedTuple):
    port: int
    remote_port: int
    state: str
    inode: int


def is_direct_client(port: int) -> bool:
    """Return whether the connection from this local port belongs to a gRPC client that accepts no connections itself.
    A relay is not one, nor is a process that this one may not inspect. Blocks."""
    sockets = {f"socket:[{socket.inode}]": socket for socket in _tcp_sockets() if socket.inode}
    if not sockets:  # /proc is not mounted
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
    own_ports = {sockets[name].port for name in listening & own_files}
    from_port = {name for name, socket in sockets.items() if socket.port == port} - own_files
    to_us = {name for name in from_port if sockets[name].remote_port in own_ports}
    return to_us or from_port  # a firewall may have redirected the connection


def _tcp_sockets() -> Iterator[TcpSocket]:
    """Yield each TCP socket of this host. psutil has no inodes, and names only one process of a shared socket."""
    for table in ("/proc/net/tcp", "/proc/net/tcp6"):
        for row in read_or_empty(table).splitlines()[1:]:
            _, local, remote, state, _, _, _, _, _, inode, *_ = row.split()
            yield TcpSocket(int(local[-4:], 16), int(remote[-4:], 16), state, int(inode))


def _open_files(process: Path) -> set[str]:
    found = set()
    for descriptor in (process / "fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            found.add(os.readlink(descriptor))
    return found


def _uses_grpc(process: Path) -> bool:
    return (process / "comm").read_bytes() == b"grpcurl\n" or b"/cygrpc." in (process / "maps").read_bytes()
