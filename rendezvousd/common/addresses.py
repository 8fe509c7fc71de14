"""The addresses of hosts, as the daemon and its clients ask the kernel and the name server for them."""

from __future__ import annotations

import socket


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
