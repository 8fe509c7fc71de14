"""The addresses of hosts: as people write them, and as the kernel and the name server know them."""

from __future__ import annotations

import ipaddress
import re
import socket

# `urlsplit` would change a name's case, accept user@host, and refuse the [IPv4] of a manifest for both families.
_HOST_AND_PORT = re.compile(r"(?:\[([^]\s]+)\]|(\w(?:[\w.-]{0,251}[\w.])?))(?::(\d+))?", re.ASCII)


def split_endpoint(text: str, default_port: int | None = None, *, port_min: int = 0) -> tuple[str, int]:
    """Return the host without brackets, and the port. Raises ValueError with what it expects."""
    if (found := _HOST_AND_PORT.fullmatch(text)) is None:
        raise ValueError("expected HOST:PORT or [IPv6]:PORT" + (", without scheme or path" if "/" in text else ""))
    literal, name, digits = found.groups()
    # Resolvers read a name of digits as an address: 1.2.3 would become 1.2.0.3.
    if literal or name.rstrip(".").rpartition(".")[2].isdigit():
        try:
            ipaddress.ip_address(literal or name)
        except ValueError:
            raise ValueError("expected an IPv4 address, an IPv6 address in brackets, or a host name") from None
    port = int(digits) if digits else default_port
    if port is None or (digits and not port_min <= port <= 65535):
        raise ValueError(f"expected HOST:PORT with a port from {port_min} to 65535")
    return literal or name, port


def format_endpoint(host: str, port: int) -> str:
    """Return `host:port`, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def is_ours(address: str) -> bool:
    """Return whether this host can listen on this literal address."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_STREAM) as probe:
            probe.bind((address, 0))
    except OSError:
        return False
    return bool(address)  # an empty one binds to all addresses


def look_up(host: str) -> list[str]:
    """Return the literal addresses of a host, each once, in the resolver's order. Blocks. Raises OSError."""
    found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    return list(dict.fromkeys(str(remote[0]) for *_, remote in found))
