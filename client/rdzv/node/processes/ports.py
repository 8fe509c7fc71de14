"""Ports for bootstrap stores: each is free when it is taken, and is not reused for a while."""

from __future__ import annotations

import errno
import os
import random
import socket
import time
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator

    from rdzv.node.processes.supervisor import Supervisor

# A port is not reused for this long after its store was dropped, because a worker of an older round or of another job
# may still connect to it. This is longer than the default stop grace, and than TIME_WAIT.
QUIET_S = 120.0
# All workers of a job may connect before the store server is running. The kernel uses the smaller of this and somaxconn
# (4,096).
BACKLOG = 4096
# Give up after the kernel has offered this many recently used ports. Each attempt costs two system calls.
EPHEMERAL_TRIES = 64


class StoreOpenError(Exception):
    """No bootstrap store can be opened. The text is for users."""


class NoPort(StoreOpenError):
    """No port is available. The text says which ports were tried and why they failed."""


class StorePorts:
    """The ports of one node. A used port is not taken again for QUIET_S."""

    def __init__(self) -> None:
        self._quiet: dict[int, float] = {}  # used port → until when it is not reused

    def listen(self, port_range: tuple[int, int] | None, address: str = "") -> socket.socket:
        """Return a listening socket. `port_range`: the first and last port allowed. `address`: the only literal address
        to listen on; empty: all addresses of this host. Raises NoPort."""
        now = time.monotonic()
        self._quiet = {port: until for port, until in self._quiet.items() if until > now}
        return _listen(address, port_range, frozenset(self._quiet))

    def rest(self, port: int) -> None:
        """Record that a port was used and is free now."""
        self._quiet[port] = time.monotonic() + QUIET_S


class FreePorts:
    """Replaces StoreServer if there is no torch to serve a store. It reserves the port of an offer, on which rank 0 of
    the program then opens its own store."""

    def __init__(self) -> None:
        self._ports = StorePorts()
        self._kept: dict[str, socket.socket] = {}
        self._open: dict[str, int] = {}
        self._fixed = 0

    async def start(self, supervisor: Supervisor) -> None:
        """Do nothing: there is no process to start."""

    async def open(self, offer_id: str, port_range: tuple[int, int] | None = None, address: str = "") -> int:
        """Return a port for this offer. Raises NoPort."""
        if self._fixed:
            return self._fixed
        kept = self._kept[offer_id] = self._ports.listen(port_range, address)
        port: int = kept.getsockname()[1]
        self._open[offer_id] = port
        return port

    def fix_port(self, listener: socket.socket) -> None:
        """Use the port of this socket for all offers."""
        with listener:
            self._fixed = listener.getsockname()[1]

    def begin_round(self, offer_id: str) -> None:
        """Prepare for workers that meet at the port of this offer."""
        self.release(offer_id)

    def release(self, offer_id: str) -> None:
        """Free the port of this offer for the program. No-op if the offer is unknown."""
        if offer_id in self._kept:
            self._kept.pop(offer_id).close()

    async def drop(self, offer_id: str) -> None:
        """Drop the port of this offer. No-op if the offer is unknown."""
        self.release(offer_id)
        if offer_id in self._open:
            self._ports.rest(self._open.pop(offer_id))

    async def close(self) -> None:
        for offer_id in list(self._kept):
            self.release(offer_id)


def listen_at(host: str, port: int) -> socket.socket:
    """Return a socket that listens on a port that the user has chosen, with IPv4 if possible. Blocks. Raises
    OSError."""
    found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    family, _, _, _, where = min(found, key=lambda info: info[0] != socket.AF_INET)
    try:
        return socket.create_server(where, family=family, backlog=BACKLOG)
    except OSError as error:  # its text has the address as a tuple
        raise OSError(error.errno, os.strerror(error.errno or 0)) from None


def _listen(address: str, port_range: tuple[int, int] | None, quiet: frozenset[int]) -> socket.socket:
    """Return a listening socket on a port that is not in `quiet`. Raises NoPort."""
    refused: list[socket.socket] = []  # they stay bound, so that the kernel offers other ports
    taken = 0
    try:
        for port in _candidates(port_range, quiet):
            try:
                listener = _bind_to(address, port) if address else _bind(port)
            except OSError as problem:
                if problem.errno == errno.EADDRINUSE:
                    taken += 1
                    continue
                raise NoPort(f"cannot listen on port {port}: {problem.strerror}") from problem
            if listener.getsockname()[1] not in quiet:
                return listener
            refused.append(listener)
    finally:
        for listener in refused:
            listener.close()
    if port_range is None:
        raise NoPort(f"the system offered only ports that were used within the last {QUIET_S:.0f} s")
    first, last = port_range
    resting = sum(first <= port <= last for port in quiet)
    raise NoPort(
        f"no free port in {first}-{last}: {taken} in use, {resting} used within the last {QUIET_S:.0f} s"
        " and kept free because a late worker may still connect to them. Widen the range (master_port_range)"
    )


def _candidates(port_range: tuple[int, int] | None, quiet: frozenset[int]) -> Iterator[int]:
    """Yield the ports to try; 0: the system chooses. A range starts at a random port, so that two launchers on one host
    seldom collide."""
    if port_range is None:
        yield from [0] * EPHEMERAL_TRIES
        return
    first, last = port_range
    size = last - first + 1
    start = random.randrange(size)
    for step in range(size):
        port = first + (start + step) % size
        if port not in quiet:
            yield port


def _bind(port: int) -> socket.socket:
    """Return a socket that listens on all interfaces, with IPv6 and IPv4 if the host has both. Raises OSError.
    SO_REUSEADDR is not set: workers may still connect to a port whose former connections are in TIME_WAIT."""
    try:
        return _bind_to("::", port)
    except OSError as problem:
        if problem.errno in (errno.EADDRINUSE, errno.EACCES):
            raise
        return _bind_to("0.0.0.0", port)  # IPv6 is disabled


def _bind_to(address: str, port: int) -> socket.socket:
    flags = socket.AI_NUMERICHOST | socket.AI_PASSIVE
    [(family, _, _, _, where)] = socket.getaddrinfo(address, port, type=socket.SOCK_STREAM, flags=flags)
    listener = socket.socket(family, socket.SOCK_STREAM)
    try:
        if family == socket.AF_INET6:
            listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        listener.bind(where)
        listener.listen(BACKLOG)
    except OSError:
        listener.close()
        raise
    return listener
