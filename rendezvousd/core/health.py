"""What a node reports of its own health."""

from __future__ import annotations

from msgspec import Struct

# The checks of a launcher itself. A platform that they misread fails them on all its nodes. Launchers after 0.3
# report only "gpu" as a finding.
BUILT_IN = frozenset(("gpu", "nvlink", "infiniband", "memory"))
# A node fails these because its workers have failed, not the other way round.
CONSEQUENCES = frozenset(("memory", "exit"))


class Finding(Struct, frozen=True):
    """A check that a node has failed."""

    check: str
    text: str  # for people


class Health(Struct, frozen=True, kw_only=True):
    """The result of a node's last checks."""

    findings: tuple[Finding, ...] = ()  # at most one for each check
    warning: str = ""  # for people
    is_checking: bool = False  # its workers have ended, and the result is not known yet
    limit_s: float = 0.0  # the longest time that this takes
    event: str = ""  # what has happened to its hardware in the round of its worker group, for people
    is_fault: bool = False  # the event proves a fault of the hardware
    domain: str = ""  # its NVLink domain, if the user has given it no label
    is_degraded: bool = False  # it can train, and a spare that is not degraded is preferred


def unfit(health: Health | None, distrusted: frozenset[str]) -> str:
    """Return why a node gets no seat. Empty: it is fit."""
    if health is None or not health.findings:
        return ""
    return "; ".join(it.text for it in health.findings if it.check not in distrusted)
