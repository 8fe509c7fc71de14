"""The services of a job, as launchers and the daemon both know them. A service is a member without ranks."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence

from msgspec import Struct

NEEDS_MAX = 16  # different services of one job
COUNT_MAX = 1024  # nodes of one service. Each process gets all their addresses in one variable
HOSTS_PREFIX = "RENDEZVOUSD_HOSTS_"
_NAME = re.compile(r"[a-z][a-z0-9_-]{0,31}")


class Need(Struct, frozen=True, order=True):
    """Each round has this number of nodes of a service."""

    service: str
    count: int


class ServiceHosts(Struct, frozen=True):
    """The addresses of the nodes of one service in a round, by index."""

    service: str
    hosts: tuple[str, ...]


class ServiceState(Struct, frozen=True, kw_only=True):
    """What a launcher knows of its service. As in the protocol."""

    has_check: bool = False
    round: int = 0
    is_ready: bool = False
    age_s: int = 0
    last_line: str = ""
    errors: str = ""


def as_service(name: str) -> str:
    """Return the name of a service. Raises ValueError if it cannot be part of the name of a variable."""
    if not _NAME.fullmatch(name):
        raise ValueError("expected a name of up to 32 lower-case letters, digits, - and _, which begins with a letter")
    return name


def hosts_variable(service: str) -> str:
    """Return the name of the variable that has the hosts of a service."""
    return HOSTS_PREFIX + service.upper().replace("-", "_")


def checked_needs(needs: Sequence[Need]) -> tuple[Need, ...]:
    """Return the needs, sorted by service. Raises ValueError."""
    if len(needs) > NEEDS_MAX:
        raise ValueError(f"expected at most {NEEDS_MAX} services")
    if len({hosts_variable(as_service(need.service)) for need in needs}) < len(needs):
        raise ValueError("expected each service once")
    if not all(1 <= need.count <= COUNT_MAX for need in needs):
        raise ValueError(f"expected a count of 1 to {COUNT_MAX} for each service")
    return tuple(sorted(needs))


def needs_text(needs: Iterable[Need]) -> str:
    """Return the value of --needs as users write it."""
    return ",".join(f"{need.service}:{need.count}" for need in needs)


def part_text(role: str, service: str, index: int | None) -> str:
    """Return what a node does, for a table of nodes. `index`: of its service; None: it has no seat."""
    if not service:
        return role
    return f"service {service}" if index is None else f"service {service} {index}"
