"""The address at which other nodes reach this host, and the addresses of a daemon."""

from __future__ import annotations

import contextlib
import ipaddress
import socket
from collections.abc import Sequence

from rdzv.net.endpoints import Endpoint, is_loopback
from rendezvousd.common.addresses import is_ours, look_up

# An unused address (TEST-NET-1, RFC 5737). Connecting a datagram socket to it sends nothing. It only asks the routing
# table for the source address of outgoing packets.
_OUTSIDE = ("192.0.2.1", 9)


def local_address(endpoint: Endpoint) -> str:
    """Return the address of this host on the way to the daemon: a literal IP without brackets. Blocks. Raises OSError.

    It is a loopback address only if the daemon's endpoint is one. Otherwise a host with "127.0.1.1 NAME" in /etc/hosts
    would make other nodes connect to themselves.
    """
    try:
        found = socket.getaddrinfo(endpoint.host, endpoint.port, type=socket.SOCK_DGRAM)
    except socket.gaierror as error:
        raise OSError(f"cannot look up {endpoint.host}: {error.strerror}") from error
    problem: OSError = OSError(f"{endpoint.host} has no address")
    # IPv4 first, because older libraries of a training stack may not support IPv6.
    for family, _, _, _, remote in sorted(found, key=lambda info: info[0] != socket.AF_INET):
        try:
            local = _towards(family, remote)
        except OSError as error:
            problem = error
            continue
        if _is_loopback(local) and not is_loopback(endpoint.host):
            return outward_address() or local
        return local
    raise problem


def given_address_problem(address: str, endpoints: Sequence[Endpoint]) -> str:
    """Return why other nodes cannot reach this host at a given address, such as a copied --local-addr; empty: they may.
    `endpoints`: the daemon's, if there are other nodes. Blocks."""
    if is_loopback(address):
        outside = bool(endpoints) and not any(is_loopback(endpoint.host) for endpoint in endpoints)
        return f"{address} is a loopback address, which other hosts cannot reach" if outside else ""
    try:
        found = look_up(address)
    except OSError as error:
        return f"cannot look up {address}: {error.strerror}"
    return "" if any(map(is_ours, found)) else f"{address} is not an address of this host"


def store_address(given: str | None, endpoints: Sequence[Endpoint]) -> str:
    """Return the literal address at which other nodes reach this host, so that a bootstrap store can listen only there.
    Empty if it is not known, or given as a name, which other hosts may resolve to another address. Blocks."""
    if given is not None:
        return given if _is_literal(given) and is_ours(given) else ""
    for endpoint in endpoints:
        with contextlib.suppress(OSError):
            return local_address(endpoint)
    return ""


def addresses(endpoint: Endpoint) -> tuple[Endpoint, ...]:
    """Return one endpoint for each literal address of the host name, or the endpoint itself if there is at most one. A
    name of this host itself stays a name. Blocks."""
    literal = () if is_loopback(endpoint.host) else literal_endpoints(endpoint)
    return literal if len(literal) > 1 else (endpoint,)


def literal_endpoints(endpoint: Endpoint) -> tuple[Endpoint, ...]:
    """Return one endpoint for each literal address of the host name, or the endpoint itself if it has none. Blocks."""
    try:
        return tuple(Endpoint(address, endpoint.port) for address in look_up(endpoint.host))
    except OSError:
        return (endpoint,)  # the connection attempt will report the error


def _towards(family: int, remote: tuple[object, ...]) -> str:
    with socket.socket(family, socket.SOCK_DGRAM) as probe:
        probe.connect(remote)
        return str(probe.getsockname()[0])


def outward_address() -> str | None:
    """Return the address of this host on its default route. None: there is none."""
    try:
        local = _towards(socket.AF_INET, _OUTSIDE)
    except OSError:
        return None
    return None if _is_loopback(local) else local


def _is_literal(address: str) -> bool:
    try:
        ipaddress.ip_address(address.partition("%")[0])
    except ValueError:
        return False
    return True


def _is_loopback(address: str) -> bool:
    return ipaddress.ip_address(address.partition("%")[0]).is_loopback
