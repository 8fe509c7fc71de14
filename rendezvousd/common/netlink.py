"""Ask the kernel for one of its tables, such as the addresses or the connections of this host. See netlink(7)."""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterator

ANSWER_S = 1.0
_READ_BYTES = 1 << 16
# From linux/netlink.h
_ERROR = 2
_DONE = 3
_REQUEST = 0x1
_DUMP = 0x300
_HEADER = struct.Struct("=IHHII")
_ATTRIBUTE = struct.Struct("=HH")


def dump(protocol: int, kind: int, request: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the type and the body of each row that the kernel replies with. Blocks, and raises OSError."""
    return _ask(protocol, kind, _REQUEST | _DUMP, request)


def get(protocol: int, kind: int, request: bytes) -> bytes:
    """Return the body of the one row that the request names. The kernel replies at once. Raises OSError."""
    for _, body in _ask(protocol, kind, _REQUEST, request):
        return body
    raise OSError("netlink has no such row")


def _ask(protocol: int, kind: int, flags: int, request: bytes) -> Iterator[tuple[int, bytes]]:
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, protocol) as kernel:
        kernel.settimeout(ANSWER_S)
        kernel.send(_HEADER.pack(_HEADER.size + len(request), kind, flags, 1, 0) + request)
        while True:
            for row_kind, body in _split(kernel.recv(_READ_BYTES), _HEADER):
                if row_kind == _DONE:
                    return
                if row_kind == _ERROR:
                    raise OSError("netlink refuses the request")
                yield row_kind, body


def attributes(data: bytes) -> dict[int, bytes]:
    """Return the attributes that follow the fixed part of a row, by type."""
    return dict(_split(data, _ATTRIBUTE))


def _split(data: bytes, header: struct.Struct) -> list[tuple[int, bytes]]:
    """Return the type and body of each part. The header of a part starts with its length, header included, and its
    type."""
    parts, at = [], 0
    while at + header.size <= len(data):
        length, kind, *_ = header.unpack_from(data, at)
        if length < header.size:
            break
        parts.append((kind, data[at + header.size : at + length]))
        at += (length + 3) & ~3
    return parts
