"""The memo: a job's Streak and its ledger, as each node keeps them for the next daemon.

A daemon of 0.8 reads and writes only `hosts`, and later ones prefer `ledger`. Each ignores fields that it lacks.
"""

from __future__ import annotations

import zlib

import msgspec
from msgspec import Struct
from msgspec.structs import asdict, replace

from rendezvousd.common.hosts import BREAKS, NO_START, SLOW, UNFIT, BadHost
from rendezvousd.core.ledger import MOST_NODES, Fault, Host, Kind, Ledger, Outlasted
from rendezvousd.core.standing import TABLE
from rendezvousd.core.streak import Count, Digest, Seconds, Streak

MEMO_BYTES = 32768  # a usual one has a few hundred
_OLD_FAULTS_MAX = 16
_KINDS = {UNFIT: Kind.UNFIT, SLOW: Kind.SLOW, NO_START: Kind.NO_START, BREAKS: Kind.ERROR}


class Memo(Struct, frozen=True):
    streak: Streak
    ledger: Ledger  # without its cases and its instant


class _OldFault(Struct, frozen=True, array_like=True):
    host: Digest
    error: Digest
    group_rank: Count
    ran_s: Seconds
    at_s: Seconds  # of the job's age


class _OldCase(Struct, frozen=True, kw_only=True, omit_defaults=True):
    verdict: BadHost
    at_s: Seconds
    round: Count
    fault: _OldFault | None = None  # None: the host was measured
    tries: Count = 0
    waits_since_s: Seconds = 0.0


class _OldHosts(Struct, frozen=True, kw_only=True, omit_defaults=True):
    cases: tuple[_OldCase, ...] = ()
    cleared: tuple[str, ...] = ()
    faults: tuple[_OldFault, ...] = ()
    last: _OldFault | None = None  # of the last broken round, if one host was its only cause


class _Stored(Streak, frozen=True, kw_only=True, omit_defaults=True):
    hosts: _OldHosts = _OldHosts()
    ledger: tuple[Fault, ...] = ()


def to_memo(streak: Streak, ledger: Ledger) -> bytes:
    return msgspec.msgpack.encode(_Stored(**asdict(streak), hosts=_to_old(streak, ledger), ledger=ledger.faults))


def from_memo(memo: bytes) -> Memo | None:
    """Return what a node has kept. None: there is nothing, or it cannot be read."""
    if not 0 < len(memo) <= MEMO_BYTES:
        return None
    try:
        stored = msgspec.msgpack.decode(memo, type=_Stored)
    except (ValueError, RecursionError):
        return None
    streak = Streak(**{name: getattr(stored, name) for name in Streak.__struct_fields__})
    return Memo(streak, Ledger(faults=stored.ledger or _from_old(stored), cleared=stored.hosts.cleared))


def alias(host: Host) -> Host:
    """Return the key under which a memo of 0.8 brings the faults of this host. It has only a digest of the names."""
    return _unnamed(_digest(host))


def _unnamed(digest: int) -> Host:
    return Host(f"#{digest}") if digest else MOST_NODES


def _digest(host: Host) -> int:
    if host == MOST_NODES:
        return 0
    return zlib.crc32(f"{host.name}\0{host.machine or host.name}".encode(errors="replace")) or 1


def _to_old(streak: Streak, ledger: Ledger) -> _OldHosts:
    def old(fault: Fault) -> _OldFault:
        at_s = max(0.0, streak.age_s - fault.age_s)
        return _OldFault(_digest(fault.host), fault.error, fault.group_rank, fault.ran_s, at_s)

    cases = tuple(
        _OldCase(
            verdict=case.verdict,
            at_s=old(case.fault).at_s,
            round=case.fault.round,
            fault=None if case.outlasted_after_s is None else old(case.fault),
            tries=case.fault.pause,
            waits_since_s=max(0.0, old(case.fault).at_s - case.fault.waited_s) if case.fault.waited_s else 0.0,
        )
        for case in ledger.cases
    )
    breaks = [fault for fault in ledger.faults if TABLE[fault.kind].evidence in ("", BREAKS, NO_START)]
    newest = {(fault.host, fault.error): old(fault) for fault in breaks[-_OLD_FAULTS_MAX:]}
    last = old(breaks[-1]) if breaks and TABLE[breaks[-1].kind].evidence == BREAKS else None
    return _OldHosts(cases=cases, cleared=ledger.cleared, faults=tuple(newest.values()), last=last)


def _from_old(stored: _Stored) -> tuple[Fault, ...]:
    """Return faults that give each host its standing. Two broken rounds were a verdict, and become a suspicion."""
    with_case = {case.fault.host for case in stored.hosts.cases if case.fault is not None}
    faults = [
        _from_old_fault(stored, old, Kind.ERROR if old == stored.hosts.last else Kind.UNCLEAR)
        for old in stored.hosts.faults
        if old.host not in with_case
    ]
    for case in stored.hosts.cases:
        verdict = case.verdict
        kind = _KINDS.get(verdict.evidence, Kind.NUMBERS)  # 0.8 passes the verdicts of later releases on
        control = Outlasted.ELSEWHERE if verdict.may_exit else Outlasted.WITHOUT_RANKS
        fault = replace(
            _from_old_fault(stored, case.fault or _OldFault(0, 0, 0, 0.0, case.at_s), kind),
            host=Host(verdict.node_name, verdict.machine),
            round=case.round,
            text=verdict.reason.partition(": ")[2] or f"round {case.round}",
            pause=case.tries,
            waited_s=max(0.0, stored.age_s - case.waits_since_s) if case.waits_since_s else 0.0,
            outlasted=control if verdict.is_confirmed else Outlasted.NOWHERE,
        )
        faults += [replace(fault, seated_s=fault.ran_s)] * (TABLE[kind].needed - 1)
        faults.append(fault)
    return tuple(faults)


def _from_old_fault(stored: _Stored, old: _OldFault, kind: Kind) -> Fault:
    return Fault(
        host=_unnamed(old.host),
        kind=kind,
        round=stored.round,
        error=old.error,
        group_rank=old.group_rank,
        ran_s=old.ran_s,
        age_s=max(0.0, stored.age_s - old.at_s),
    )
