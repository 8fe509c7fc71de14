"""Recognise a client on this host that sends no proof of it: an earlier rdzvctl, grpcurl, or a program in Python."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

from rendezvousd.rpc.other_daemon import LISTENING, tcp_sockets


def is_direct_client(port: int) -> bool:
    """Return whether the connection from this local port belongs to a gRPC client that accepts no connections itself.
    A relay is not one, nor is a process that this one may not inspect. Blocks."""
    sockets = [(at, state, f"socket:[{inode}]") for _, at, state, inode in tcp_sockets() if inode]
    calling = {name for at, _, name in sockets if at == port}
    listening = {name for _, state, name in sockets if state == LISTENING}
    for process in Path("/proc").glob("[0-9]*") if calling else ():
        with contextlib.suppress(OSError):
            if calling <= (files := _open_files(process)):
                return not files & listening and _uses_grpc(process)
    return False


def _open_files(process: Path) -> set[str]:
    found = set()
    for descriptor in (process / "fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            found.add(os.readlink(descriptor))
    return found


def _uses_grpc(process: Path) -> bool:
    return (process / "comm").read_bytes() == b"grpcurl\n" or b"/cygrpc." in (process / "maps").read_bytes()
