"""Ask the kernel how many bytes TCP connections have carried. See sock_diag(7). All functions block."""

from __future__ import annotations

import os
import socket
import struct
from collections.abc import Collection, Iterator
from pathlib import Path

from rdzv.compat.swallowed import suppress
from rendezvousd.common import netlink

_NETLINK_SOCK_DIAG = 4
_SOCK_DIAG_BY_FAMILY = 20
_INET_DIAG_INFO = 2
_ESTABLISHED = 1 << 1
_REQUEST = struct.Struct("=BBBxI48x")  # inet_diag_req_v2: family, protocol, extensions, states
_REPLY = struct.Struct("=68xI")  # inet_diag_msg: inode
_INFO = struct.Struct("=120xQQ")  # tcp_info: bytes acknowledged, bytes received


def sockets_of(pid: int) -> set[int]:
    """Return the inodes of the sockets that a process has open."""
    inodes = set()
    with suppress(OSError):  # it has ended
        for descriptor in Path(f"/proc/{pid}/fd").iterdir():
            with suppress(OSError):
                target = os.readlink(descriptor)
                if target.startswith("socket:["):
                    inodes.add(int(target.removeprefix("socket:[").removesuffix("]")))
    return inodes


def carried_by(inodes: Collection[int]) -> dict[int, int]:
    """Return the bytes in both directions, for those of these sockets that are TCP connections."""
    found: dict[int, int] = {}
    for family in (socket.AF_INET, socket.AF_INET6) if inodes else ():
        with suppress(OSError, struct.error):  # a sandbox may lack this interface
            found.update((inode, count) for inode, count in _connections(family) if inode in inodes)
    return found


def _connections(family: int) -> Iterator[tuple[int, int]]:
    request = _REQUEST.pack(family, socket.IPPROTO_TCP, 1 << (_INET_DIAG_INFO - 1), _ESTABLISHED)
    for _, body in netlink.dump(_NETLINK_SOCK_DIAG, _SOCK_DIAG_BY_FAMILY, request):
        info = netlink.attributes(body[_REPLY.size :]).get(_INET_DIAG_INFO)
        if info is not None:
            yield _REPLY.unpack_from(body)[0], sum(_INFO.unpack_from(info))
