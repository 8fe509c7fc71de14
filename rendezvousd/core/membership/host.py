"""The identity of a node's host, and the reasons for which a node gets no seat for a while."""

from __future__ import annotations

import enum

from msgspec import Struct


class SitOut(enum.Enum):
    """Why a node gets no seat for a while: it could not reach its peers, or its workers keep failing or do not
    start."""

    UNREACHABLE = "unreachable"
    FAILING = "failing"
    SPAWN = "spawn"

    @property
    def text(self) -> str:
        """The reason, for people."""
        match self:
            case SitOut.UNREACHABLE:
                return "it could not reach its peers"
            case SitOut.FAILING:
                return "its workers were again the first to fail"
            case SitOut.SPAWN:
                return "its workers could not be started"


class HostKey(Struct, frozen=True, array_like=True, order=True):
    """The host under which the fault ledger files a node's faults. The node's `name` only separates launchers that
    share a `machine`; see bad_hosts.inherit."""

    name: str
    machine: str = ""  # empty: unknown
