"""The TCP sockets of this host, the users who have opened them, and the bytes that they have carried.

See sock_diag(7). psutil has no inodes, and does not know the owner of another user's socket.
"""

from __future__ import annotations

import contextlib
import os
import socket
import struct
from collections.abc import Collection, Iterator
from ipaddress import IPv4Address, IPv6Address, ip_address
from pathlib import Path
from typing import NamedTuple

from rendezvousd.common import netlink
from rendezvousd.common.text_files import read_or_empty

ROOT = 0
ESTABLISHED, LISTENING = 1, 10  # from net/tcp_states.h
_NETLINK_SOCK_DIAG, _SOCK_DIAG_BY_FAMILY = 4, 20
_ALL = 0xFFFFFFFF
_ENDS = struct.Struct("!HH16s16s")  # the beginning of inet_diag_sockid: both ports, both addresses
_REQUEST = struct.Struct("=BBBxI36s4xII")  # inet_diag_req_v2: family, protocol, extensions, states, ends, cookie
_REPLY = struct.Struct("=BBxx36s24xII")  # inet_diag_msg: family, state, ends, uid, inode
_INET_DIAG_INFO = 2
_INFO = struct.Struct("=120xQQ")  # tcp_info: bytes acknowledged, bytes received


class End(NamedTuple):
    """One end of a connection."""

    address: IPv4Address | IPv6Address
    port: int


class TcpSocket(NamedTuple):
    local: End
    remote: End
    state: int
    uid: int  # as this user namespace sees it; only valid with an inode
    inode: int  # 0: no process has it open


def end(address: str | bytes, port: int) -> End:
    """Return an end with this literal or packed address. IPv4 has one form, also on a socket for IPv6. Raises
    ValueError."""
    found = ip_address(address.partition("%")[0] if isinstance(address, str) else address)
    return End(getattr(found, "ipv4_mapped", None) or found, port)


def tcp_sockets(port: int = 0, remote_port: int = 0) -> list[TcpSocket]:
    """Return the sockets with these ports; 0: any. Blocks."""
    ends = _ENDS.pack(port, remote_port, b"", b"")
    try:
        found = [
            _of_reply(body)
            for family in (socket.AF_INET, socket.AF_INET6)
            for _, body in netlink.dump(_NETLINK_SOCK_DIAG, _SOCK_DIAG_BY_FAMILY, _request(family, ends))
        ]
    except OSError:  # a sandbox may forbid it
        found = []
    return [it for it in found or _of_proc() if port in (0, it.local.port) and remote_port in (0, it.remote.port)]


def connection(local: End, remote: End) -> TcpSocket | None:
    """Return the socket with these ends. None: there is none, or the kernel does not show it. Takes microseconds,
    however many sockets there are."""
    family = socket.AF_INET if local.address.version == 4 else socket.AF_INET6
    request = _request(family, _ENDS.pack(local.port, remote.port, local.address.packed, remote.address.packed))
    with contextlib.suppress(OSError):
        found = _of_reply(netlink.get(_NETLINK_SOCK_DIAG, _SOCK_DIAG_BY_FAMILY, request))
        return found if (found.local, found.remote) == (local, remote) else None  # it may be a listener
    return None


def other_listener(port: int) -> int | None:
    """Return the uid of a user who listens on this port of this host, and is neither this one nor root. None: there is
    none. Blocks."""
    uids = {it.uid for it in tcp_sockets(port) if it.state == LISTENING}
    return min(uids - {os.geteuid(), ROOT}, default=None)


def carried_by(inodes: Collection[int]) -> dict[int, int]:
    """Return the bytes in both directions, for those of these sockets that are TCP connections. Blocks."""
    found: dict[int, int] = {}
    for family in (socket.AF_INET, socket.AF_INET6) if inodes else ():
        request = _request(family, b"", states=1 << ESTABLISHED, extensions=1 << (_INET_DIAG_INFO - 1))
        with contextlib.suppress(OSError, struct.error):  # a sandbox may lack this interface
            for _, body in netlink.dump(_NETLINK_SOCK_DIAG, _SOCK_DIAG_BY_FAMILY, request):
                *_, inode = _REPLY.unpack_from(body)
                if inode in inodes and (info := netlink.attributes(body[_REPLY.size :]).get(_INET_DIAG_INFO)):
                    found[inode] = sum(_INFO.unpack_from(info))
    return found


def sockets_of(pid: int) -> set[int]:
    """Return `sockets_in` for a process, or an empty set after any error, as when it has ended. Blocks."""
    with contextlib.suppress(OSError):
        return sockets_in(Path(f"/proc/{pid}"))
    return set()


def sockets_in(process: Path) -> set[int]:
    """Return the inodes of all sockets that a process has open, by its folder in /proc. Blocks. Raises OSError."""
    inodes = set()
    for descriptor in (process / "fd").iterdir():
        with contextlib.suppress(FileNotFoundError):  # it has been closed
            target = os.readlink(descriptor)
            if target.startswith("socket:["):
                inodes.add(int(target.removeprefix("socket:[").removesuffix("]")))
    return inodes


def _request(family: int, ends: bytes, *, states: int = _ALL, extensions: int = 0) -> bytes:
    return _REQUEST.pack(family, socket.IPPROTO_TCP, extensions, states, ends, _ALL, _ALL)


def _of_reply(body: bytes) -> TcpSocket:
    family, state, ends, uid, inode = _REPLY.unpack_from(body)
    port, remote_port, address, remote = _ENDS.unpack(ends)
    size = 4 if family == socket.AF_INET else 16
    return TcpSocket(end(address[:size], port), end(remote[:size], remote_port), state, uid, inode)


def _of_proc() -> Iterator[TcpSocket]:
    def read(text: str) -> End:
        words = struct.iter_unpack("!I", bytes.fromhex(text[:-5]))
        return end(b"".join(struct.pack("=I", word) for (word,) in words), int(text[-4:], 16))

    for table in ("/proc/net/tcp", "/proc/net/tcp6"):
        for row in read_or_empty(table).splitlines()[1:]:
            _, local, remote, state, _, _, _, uid, _, inode, *_ = row.split()
            yield TcpSocket(read(local), read(remote), int(state, 16), int(uid), int(inode))
