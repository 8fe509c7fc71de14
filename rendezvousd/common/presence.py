"""How a client proves that it runs on the daemon's host.

A loopback address does not prove it, because a relay has one too. The client opens an abstract Unix socket with a
random name, and sends the name with its calls. Only processes of its network namespace can open or find that socket.
"""

from __future__ import annotations

import contextlib
import functools
import secrets
import socket

KEY = "present-at"  # of a call's metadata
_PREFIX = "\0rendezvousd-client-"  # so that the sockets of other programs prove nothing


@functools.cache
def _own_socket() -> tuple[str, socket.socket]:
    name, opened = secrets.token_hex(16), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    opened.bind(_PREFIX + name)
    return name, opened


def proof() -> tuple[tuple[str, str], ...]:
    """Return the metadata for a call. It is valid while this process runs."""
    with contextlib.suppress(OSError):  # a sandbox may forbid such sockets
        return ((KEY, _own_socket()[0]),)
    return ()


def is_proof(name: str) -> bool:
    """Return whether a process of this host has sent this name."""
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as probe:
            probe.connect(_PREFIX + name)
    except OSError:
        return False
    return True
