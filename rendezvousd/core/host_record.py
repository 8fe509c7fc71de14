"""What a job knows against its hosts, and whether a fault is a host's or the script's. See rules.bad_hosts.

The record is a part of the job's Streak, so it outlives a daemon. Times are seconds of the job's age.
"""

from __future__ import annotations

import zlib
from typing import Annotated

from msgspec import Meta, Struct
from msgspec.structs import replace

from rendezvousd.common.hosts import DAY_S, BadHost

VERDICTS_MIN = 2
VERDICTS_MAX = 16
NODES_PER_VERDICT = 10
FAULTS_KEPT = 16
MOST_NODES = 0  # in place of the key of a host

Seconds = Annotated[float, Meta(ge=0, le=1e12)]
Count = Annotated[int, Meta(ge=0, le=2**63 - 1)]
Digest = Annotated[int, Meta(ge=0, lt=2**32)]


class Fault(Struct, frozen=True, kw_only=True, array_like=True):
    """A failure that has broken a round."""

    host: Digest  # by `key_of`, or MOST_NODES
    error: Digest  # 0: a kill from outside
    group_rank: Count
    ran_s: Seconds  # the length of the round
    at_s: Seconds


class Case(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A verdict, with what is needed to confirm it or to take it back."""

    verdict: BadHost
    at_s: Seconds
    round: Count  # the last one that has added evidence
    fault: Fault | None = None  # None: the host was measured
    tries: Count = 0  # in which its workers have not started
    waits_since_s: Seconds = 0.0  # since when the job has had no other round than those

    @property
    def host(self) -> int:
        return key_of(self.verdict.node_name, self.verdict.machine)


class HostRecord(Struct, frozen=True, kw_only=True, omit_defaults=True):
    cases: tuple[Case, ...] = ()
    cleared: tuple[str, ...] = ()  # as in Hosts
    faults: tuple[Fault, ...] = ()  # the newest last, one for each host and error
    last: Fault | None = None  # of the last broken round, if one host was its only cause

    def case_of(self, host: int) -> Case | None:
        return next((case for case in self.cases if case.host == host), None)

    def has_room(self, host: int, nodes: int) -> bool:
        """Return whether the limit on verdicts allows one for this host, in a job with so many nodes."""
        limit = min(max(VERDICTS_MIN, nodes // NODES_PER_VERDICT), VERDICTS_MAX)
        return len(self.cases) < limit or self.case_of(host) is not None

    def with_case(self, new: Case) -> HostRecord:
        others = (case for case in self.cases if case.host != new.host)
        cleared = tuple(machine for machine in self.cleared if machine != new.verdict.machine)
        return replace(self, cases=(*others, new), cleared=cleared)

    def without_case(self, old: Case) -> HostRecord:
        cleared = (*self.cleared, old.verdict.machine) if old.verdict.is_confirmed else self.cleared
        cases = tuple(case for case in self.cases if case.host != old.host)
        return replace(self, cases=cases, cleared=cleared[-VERDICTS_MAX:])

    def with_fault(self, new: Fault) -> HostRecord:
        others = (fault for fault in self.faults if (fault.host, fault.error) != (new.host, new.error))
        return replace(self, faults=(*others, new)[-FAULTS_KEPT:])

    def without_old(self, age_s: float) -> HostRecord:
        cases = tuple(case for case in self.cases if age_s - case.at_s < DAY_S)
        faults = tuple(fault for fault in self.faults if age_s - fault.at_s < DAY_S)
        return replace(self, cases=cases, faults=faults)

    def follows_rank(self, fault: Fault) -> bool:
        """Return whether another host has had this error with the same ranks."""
        return any(other.group_rank == fault.group_rank for other in self._elsewhere(fault))

    def is_widespread(self, fault: Fault, nodes: int) -> bool:
        """Return whether most hosts have had this error, one after the other."""
        hosts = 1 + len(self._elsewhere(fault))
        return hosts > 1 and 2 * hosts > min(nodes, FAULTS_KEPT)

    def was_everywhere(self, fault: Fault) -> bool:
        """Return whether most nodes of one round have had this error."""
        return any((other.host, other.error) == (MOST_NODES, fault.error) for other in self.faults)

    def _elsewhere(self, fault: Fault) -> list[Fault]:
        same = (other for other in self.faults if other.error == fault.error)
        return [other for other in same if other.host not in (fault.host, MOST_NODES)]


def key_of(node_name: str, machine: str) -> int:
    """Return a number above 0 for a node on a machine. A pod keeps its name on another machine."""
    return zlib.crc32(f"{node_name}\0{machine}".encode(errors="replace")) or 1
