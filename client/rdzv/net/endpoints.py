"""Endpoints of a daemon: parse and format `host:port` for users, gRPC and environment variables."""

from __future__ import annotations

import ipaddress
from dataclasses import dataclass

from rendezvousd.common.addresses import format_endpoint, split_endpoint

ENDPOINT_VARIABLES = ("RENDEZVOUSD_ENDPOINT", "PET_RDZV_ENDPOINT")  # that rdzvctl reads
DEFAULT_PORT = 29400  # of rendezvousd, and of torchrun's c10d backend


@dataclass(frozen=True, slots=True, order=True)
class Endpoint:
    """A host name or literal IP address (IPv6 without brackets), and a port."""

    host: str
    port: int

    def __str__(self) -> str:
        return format_endpoint(self.host, self.port)


def parse_endpoint(text: str, default_port: int = DEFAULT_PORT, *, port_min: int = 1) -> Endpoint:
    """Parse `host`, `host:port`, or an IPv4 or IPv6 address with or without a port. Raises ValueError with `text` in
    it."""
    text = text.strip()
    if "/" in text:
        raise ValueError(f"'{text}' is a URL or a path: expected HOST:PORT, without scheme")
    is_bare_ipv6 = text.count(":") > 1 and "[" not in text
    try:
        return Endpoint(*split_endpoint(f"[{text}]" if is_bare_ipv6 else text, default_port, port_min=port_min))
    except ValueError as error:
        raise ValueError(f"'{text}' is not an address: {error}") from None


def parse_endpoints(text: str, *, port_min: int = 1) -> tuple[Endpoint, ...]:
    """Parse endpoints separated by commas and remove duplicates. Raises ValueError like `parse_endpoint`."""
    items = text.split(",")
    if not all(item.strip() for item in items):
        raise ValueError(f"'{text}' has an empty item: expected HOST:PORT, or several of them separated by commas")
    return tuple(dict.fromkeys(parse_endpoint(item, port_min=port_min) for item in items))


def grpc_target(endpoint: Endpoint) -> str:
    """Return the endpoint as a gRPC target. Literal addresses are not looked up."""
    if ":" in endpoint.host:
        # A target is a URI, so the % of a scope (fe80::1%eth0) must be escaped.
        return f"ipv6:[{endpoint.host.replace('%', '%25')}]:{endpoint.port}"
    if _is_ipv4(endpoint.host):
        return f"ipv4:{endpoint.host}:{endpoint.port}"
    return f"dns:///{endpoint.host}:{endpoint.port}"


def is_loopback(host: str) -> bool:
    """Return whether `host` names this machine, without a lookup."""
    if host.lower().rstrip(".") in ("localhost", "localhost.localdomain", "ip6-localhost"):
        return True
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def _is_ipv4(host: str) -> bool:
    try:
        ipaddress.IPv4Address(host)
    except ValueError:
        return False
    return True
