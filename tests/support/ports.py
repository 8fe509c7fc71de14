"""Ports for tests that must know a port before any process listens on it.

They are below the ports that Linux chooses itself (32768), so no outgoing connection takes one, and below the default
ports of torchrun and the daemon. Each process has its own range, also if several test runs share a machine. A port is
reused as late as possible, because a killed process may return to it.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import os
import socket
from collections.abc import Iterator

FIRST, END, EACH = 14000, 29000, 500


@functools.cache
def own_ports() -> range:
    """Return the ports of this process. It claims a range by holding the range's first port until it exits."""
    for first in range(FIRST, END, EACH):
        with contextlib.suppress(OSError), socket.socket() as claim:
            claim.bind(("127.0.0.1", first))
            claim.detach()
            return range(first + 1, first + EACH)
    raise RuntimeError(f"other test processes hold all ports from {FIRST} to {END}")


@functools.cache
def _turn() -> Iterator[int]:
    return itertools.cycle(own_ports())


def _forget() -> None:
    """Let a fork claim its own range. Otherwise it would take the same ports as its parent."""
    own_ports.cache_clear()
    _turn.cache_clear()


os.register_at_fork(after_in_child=_forget)


def free_port() -> int:
    return free_ports(1)[0]


def free_ports(count: int) -> list[int]:
    """Return different ports on which no process listens."""
    found: list[int] = []
    while len(found) < count:
        port = next(_turn())
        with contextlib.suppress(OSError), socket.socket() as probe:
            probe.bind(("127.0.0.1", port))
            found.append(port)
    return found
