"""Which user is at the other end of a connection. Only the kernel is asked."""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Sequence

from rendezvousd.common.addresses import is_ours
from rendezvousd.common.tcp_sockets import ESTABLISHED, ROOT, End, TcpSocket, connection, end, tcp_sockets
from rendezvousd.common.text_files import read_or_empty
from rendezvousd.config.options import Address
from rendezvousd.core.identity.users import NOBODY, Caller

BLIND = "the kernel does not show the users of connections, so each user of this machine can read and control all jobs"
UNMAPPED = "all users outside this user namespace have one uid, so they can read and control each other's jobs"
_ALL_UIDS = ["0", "0", "4294967295"]  # the map of the first user namespace


def shows_users() -> bool:
    """Return whether the kernel shows who has opened a socket. Blocks."""
    uid_map = read_or_empty("/proc/self/uid_map")
    if not uid_map and os.path.exists("/proc/self/uid_map"):
        return False  # all users have one uid here
    with socket.create_server(("", 0)) as probe:
        return any(it.inode and it.uid == os.geteuid() for it in tcp_sockets(probe.getsockname()[1]))


def shows_all_users() -> bool:
    """Return whether each user of the host has its own uid here."""
    return read_or_empty("/proc/self/uid_map").split() in ([], _ALL_UIDS)


class Callers:
    """Finds the users of the connections to one server.

    No answer is kept, because gRPC does not report the end of a connection, and another user may get its port.
    """

    def __init__(self, *, has_sidecars: bool = False, knows_users: bool = True) -> None:
        """`has_sidecars`: other users of this host are proxies for other hosts. `knows_users`: see `shows_users`."""
        self._has_sidecars, self._knows_users = has_sidecars, knows_users
        self._ports: set[int] = set()
        self._only: End | None = None  # the end of all connections, if the server has one address
        self._searching = asyncio.Lock()  # strangers must not occupy all threads

    def for_another_server(self) -> Callers:
        return Callers(has_sidecars=self._has_sidecars, knows_users=self._knows_users)

    def listens_at(self, addresses: Sequence[Address]) -> None:
        """Note the bound addresses of the server."""
        self._ports = {address.port for address in addresses}
        try:
            (only,) = (end(address.host, address.port) for address in addresses)
        except ValueError:  # several addresses, or a name
            return
        self._only = None if only.address.is_unspecified else only

    async def at(self, host: str, port: int) -> Caller:
        """Return the user of the connection from this address and port."""
        if not is_ours(host):
            return Caller()
        if not self._knows_users:
            return Caller(is_admin=True)
        peer = end(host, port)
        if self._only is not None and (found := connection(peer, self._only)) is not None:
            uid: int | None = _user_of([found])
        else:
            async with self._searching:
                uid = await asyncio.to_thread(self._search, peer)
        is_admin = uid in (ROOT, os.geteuid())
        return Caller() if self._has_sidecars and not is_admin else Caller(uid, is_admin)

    def _search(self, peer: End) -> int | None:
        """Return the user of a connection from an address of this host. None: it has no socket here, as behind NAT."""
        from_peer = [it for it in tcp_sockets(peer.port) if it.local == peer and it.remote.port]
        if to_us := [it for it in from_peer if it.remote.port in self._ports]:
            return _user_of(to_us)
        accepted = (it for it in tcp_sockets(0, peer.port) if it.remote == peer and it.local.port in self._ports)
        if not any(it.state == ESTABLISHED for it in accepted):
            return NOBODY
        return _user_of(from_peer) if from_peer else None  # a firewall may have redirected the connection


def _user_of(sockets: Sequence[TcpSocket]) -> int:
    """Return the user of all these sockets. The kernel shows one that its process has closed as root's."""
    uids = {it.uid if it.inode else NOBODY for it in sockets}
    return uids.pop() if len(uids) == 1 else NOBODY
