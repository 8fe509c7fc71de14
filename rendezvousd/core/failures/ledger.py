"""The faults of a job's hosts. Detectors append to this ledger, and failures.standing evaluates it.

A fault also records what its host has done since. So a host is compared only with the rounds in which it had a seat.
"""

from __future__ import annotations

import enum
from collections import Counter
from collections.abc import Collection
from typing import Annotated

from msgspec import Meta, Struct, msgpack
from msgspec.structs import replace

from rendezvousd.common.hosts import BadHost
from rendezvousd.common.verdicts import error_of
from rendezvousd.core.failures.streak import Count, Digest, Seconds
from rendezvousd.core.membership.host import HostKey, SitOut

BYTES_MAX = 10240  # each node gets the ledger in its memo. This is enough for 40 to 100 faults, by their texts
HOST_FAULTS_MAX = 20  # a host that fails in a loop must not displace the others
PASSING_NAN = error_of("passing NaN")  # the error of a NaN that has not returned


MOST_NODES = HostKey("")


class FaultKind(enum.IntEnum):
    """What a host has done wrong, such as a crash, a failed start or a failed health check. The memo has these
    numbers."""

    UNCLEAR = 0  # a failure that may have another reason, such as an outage
    ERROR = 1  # a failure that the work of its ranks could cause, such as an exception or a hang
    CRASH = 2  # a signal, a lost launcher, a proven fault of the hardware, or a NaN that has not returned
    NO_START = 3
    NUMBERS = 4  # a NaN that has returned on this host, and not on a spare
    SLOW = 5
    UNFIT = 6


class Outlasted(enum.IntEnum):
    """Whether a later round has run much longer than a host's fault would have allowed, and where. A round with the
    host speaks for it, and one without it speaks against it."""

    NOWHERE = 0
    HERE = 1
    WITHOUT_RANKS = 2  # in a smaller round without the host
    ELSEWHERE = 3  # with the same ranks on another host


class Fault(Struct, frozen=True, kw_only=True, array_like=True):
    """One entry of the fault ledger: a failure that counts against a host, and what has happened since. New fields go
    to the end, because the memo has them by position."""

    host: HostKey
    kind: FaultKind
    round: Count
    text: str = ""  # for people. Only a host's newest fault of each kind keeps it
    error: Digest = 0  # by `error_of`; 0: a kill from outside
    group_rank: Count = 0
    share: Annotated[float, Meta(ge=0, le=1)] = 1.0  # the probability that a random fault hits this host
    ran_s: Seconds = 0.0  # the length of the round
    follows_progress: bool = False  # so it is no repetition of the failure before
    follows_ranks: bool = False  # its error has also come with these ranks on another host
    was_common: bool = False  # its error has also come on most nodes of one round, or has cleared two suspects
    is_spawn: bool = False  # the workers could not be started
    pause: Count = 0  # the host sits out for it, for the nth time in a row; 0: it does not
    waited_s: Seconds = 0.0  # for how long the job had only tried to start this host
    # What has happened since:
    age_s: Seconds = 0.0
    seated_s: Seconds = 0.0  # the length of the host's later rounds
    others: Count = 0  # faults of other hosts in those rounds
    is_in_row: bool = False  # no failure of another host, and no long round, has followed
    outlasted: Outlasted = Outlasted.NOWHERE
    tested_round: Count = 0  # the last one that has outlasted it
    is_of_network: bool = False  # so another host or a switch may be the reason

    @property
    def sit_out(self) -> SitOut:
        """The reason to show while its host sits out for this fault."""
        return SitOut.SPAWN if self.is_spawn or self.kind is FaultKind.NO_START else SitOut.FAILING


class Standing(Struct, frozen=True, kw_only=True):
    """The conclusion that a host is suspected or bad, with the fault behind it and how long it holds. Rounds prefer a
    spare to such a host."""

    verdict: BadHost
    fault: Fault  # the newest one behind the verdict
    severity: float  # of two hosts, the one with the greater value sits out
    lasts_s: float  # from `FaultLedger.at`
    outlasted_after_s: float | None = None  # the length of a round that outlasts the fault; None: no round can


class FaultLedger(Struct, frozen=True, kw_only=True):
    """The recent faults of a job's hosts, and the standings that follow from them."""

    faults: tuple[Fault, ...] = ()  # the newest last
    at: float = 0.0  # the instant at which the ages of the faults hold
    # bad_hosts.review derives these two:
    cases: tuple[Standing, ...] = ()
    cleared: tuple[str, ...] = ()  # as in Hosts

    def of(self, host: HostKey) -> list[Fault]:
        return [fault for fault in self.faults if fault.host == host]

    def by_host(self) -> dict[HostKey, list[Fault]]:
        records: dict[HostKey, list[Fault]] = {}
        for fault in self.faults:
            if fault.host != MOST_NODES:
                records.setdefault(fault.host, []).append(fault)
        return records

    def case_of(self, host: HostKey) -> Standing | None:
        return next((case for case in self.cases if case.fault.host == host), None)

    def aged(self, now: float) -> FaultLedger:
        passed_s = max(0.0, now - self.at)
        faults = tuple(replace(fault, age_s=fault.age_s + passed_s) for fault in self.faults)
        return replace(self, faults=faults, at=now)

    def append(self, new: Fault) -> FaultLedger:
        """Return the ledger with the fault `new` at its end. If it is then too large, the oldest faults of sound hosts
        are dropped first."""
        faults = [
            replace(fault, text="") if fault.host == new.host and fault.kind is new.kind else fault
            for fault in self.faults
        ]
        own = [fault for fault in faults if fault.host == new.host]
        if len(own) >= HOST_FAULTS_MAX:  # the tries of a long outage must not displace the evidence
            kinds = Counter(fault.kind for fault in own)
            faults.remove(max(own, key=lambda fault: kinds[fault.kind]))
        while faults and len(msgpack.encode([*faults, new])) > BYTES_MAX:
            faults.remove(min(faults, key=self._worth))
        return replace(self, faults=(*faults, new))

    def _worth(self, fault: Fault) -> float:
        case = self.case_of(fault.host)
        return 0.0 if case is None else case.severity

    def amend(self, faults: Collection[Fault], **changes: object) -> FaultLedger:
        """Return the ledger with the fields `changes` set in each of `faults`."""
        amended = (replace(fault, **changes) if fault in faults else fault for fault in self.faults)
        return replace(self, faults=tuple(amended))

    def without(self, faults: Collection[Fault]) -> FaultLedger:
        return replace(self, faults=tuple(fault for fault in self.faults if fault not in faults))
