"""The memo: a job's Streak and its ledger, as each node keeps them for the next daemon.

The next daemon may have another release. It ignores the fields that it lacks.
"""

from __future__ import annotations

import msgspec
from msgspec import Struct
from msgspec.structs import asdict

from rendezvousd.core.failures.ledger import Fault, FaultLedger
from rendezvousd.core.failures.streak import Streak

MEMO_BYTES = 32768  # a usual one has a few hundred


class Memo(Struct, frozen=True):
    """The failure history of a job, which each node keeps as opaque bytes and returns to the next daemon."""

    streak: Streak
    ledger: FaultLedger  # without its cases and its instant


class _Hosts(Struct, frozen=True, omit_defaults=True):
    cleared: tuple[str, ...] = ()


class _Stored(Streak, frozen=True, kw_only=True, omit_defaults=True):
    hosts: _Hosts = _Hosts()
    ledger: tuple[Fault, ...] = ()


def to_memo(streak: Streak, ledger: FaultLedger) -> bytes:
    """Encode `streak` and `ledger` as the bytes that nodes keep for the next daemon."""
    return msgspec.msgpack.encode(_Stored(**asdict(streak), hosts=_Hosts(ledger.cleared), ledger=ledger.faults))


def from_memo(memo: bytes) -> Memo | None:
    """Decode the failure history that a node has kept for an earlier daemon. None: it is empty, too long or
    unreadable."""
    if not 0 < len(memo) <= MEMO_BYTES:
        return None
    try:
        stored = msgspec.msgpack.decode(memo, type=_Stored)
    except (ValueError, RecursionError):
        return None
    streak = Streak(**{name: getattr(stored, name) for name in Streak.__struct_fields__})
    return Memo(streak, FaultLedger(faults=stored.ledger, cleared=stored.hosts.cleared))
