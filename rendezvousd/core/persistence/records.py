"""The objects of a job's record, and how unknown fields of a newer version are kept.

Fields have names, and the head has the version of the whole record: major and minor. A release that adds a field, a
kind of part or a value of an enum raises the minor version; tests/releases/test_surface.py checks this. An older
daemon reads the record unless it holds such a value. When it writes the record, it keeps the fields that it does not
know (`Unknown`), if the object that they belong to is still the same. Any other change, as of the meaning of a field,
raises the major version. A daemon does not read records with another major version. A new field needs a default,
because existing records do not have it. The defaults here are part of the format.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, get_args

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from rendezvousd.common.model import JobUid, JobWatermark, Outcome, RoundUid, WorkerGroupPhase
from rendezvousd.core.membership.cause import CauseKind
from rendezvousd.core.membership.host import SitOut
from rendezvousd.core.membership.job_spec import JobSpec
from rendezvousd.core.membership.lineup import PLAIN, Lineup
from rendezvousd.core.membership.node import Departure, Failure, NodeUid
from rendezvousd.core.membership.state import MembershipEnd, Seat
from rendezvousd.core.scaling.state import GrowthBackoff

MAJOR, MINOR = 1, 7


class RecordError(Exception):
    """A stored record cannot be read. The text has the reason."""


# -------------------------------------------------------------------------------------------------- objects


class RecordObject(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The base class of the JSON objects in a job's record, which leave out fields with default values. Types of the
    core inside them are stored with all their fields."""


class StoredCause(RecordObject, frozen=True, kw_only=True):
    kind: CauseKind
    after_s: float = 0.0  # time after the earliest cause that is stored with it
    text: str
    uid: NodeUid = NodeUid("")
    name: str = ""
    failure: Failure | None = None
    note: str = ""
    try_note: str = ""
    refused_step: int | None = None
    by_chaos: bool = False


class StoredStop(RecordObject, frozen=True, kw_only=True):
    cause: StoredCause
    grace_s: float
    call: int = 0


class StoredRound(RecordObject, frozen=True, kw_only=True):
    uid: RoundUid
    number: int
    restart_count: int
    admitted: bool = False
    broken: bool = False
    final: bool = False
    done: int = 0
    notice: str = ""
    stop: StoredStop | None = None
    same_training: bool = False
    elastic_nodes: int = 0


class StoredRecovering(RecordObject, frozen=True, kw_only=True):
    uid: RoundUid
    number: int
    size: int


class StoredEnding(RecordObject, frozen=True, kw_only=True):
    outcome: Outcome
    exit_code: int
    may_exit: bool = False
    unix_s: float = 0.0


class StoredCommand(RecordObject, frozen=True, kw_only=True):
    script: str
    arguments: str = ""
    directory: str = ""


class StoredHead(RecordObject, frozen=True, kw_only=True):
    version: tuple[int, int]
    run_id: str
    uid: JobUid
    spec: JobSpec
    submitted: JobSpec | None = None
    submission: str = ""
    exclusive: str = ""
    commands: tuple[StoredCommand, ...] = ()
    trainings: tuple[str, ...] = ()
    lineage: str = ""
    users: tuple[int, ...] = ()
    arrivals: int
    departures: int = 0
    watermark: JobWatermark
    backoff: GrowthBackoff
    lease_s: float = 0.0
    round: StoredRound | None = None
    recovering: StoredRecovering | None = None
    lost: bool = False
    apart: bool = False
    ending: StoredEnding | None = None
    lineup: Lineup = PLAIN


class StoredWorkers(RecordObject, frozen=True, kw_only=True):
    """Processes of an earlier round that a node still has."""

    round_uid: RoundUid
    round: int
    phase: WorkerGroupPhase
    alive: int


class StoredNode(RecordObject, frozen=True, kw_only=True):
    uid: NodeUid
    name: str
    arrival: int
    slots: int = 1
    role: str = ""
    node_rank: int | None = None
    topology: str = ""
    domain: str = ""  # as in Health
    stop_grace_s: float = 30.0
    leaving: Departure | None = None
    drain: Departure | None = None
    worker_group: StoredWorkers | None = None
    cooling: bool = False
    sits_out: SitOut = SitOut.UNREACHABLE
    unreachables: int = 0
    overdue: bool = False
    machine: str = ""
    is_service: bool = False


class StoredGone(RecordObject, frozen=True, kw_only=True):
    uid: NodeUid
    departure: Departure


class StoredMarks(RecordObject, frozen=True, kw_only=True):
    """The state of each member of a round in the record, as three strings with one letter for each seat: how its
    membership ended, how it gave up its seat, and whether it could not reach the bootstrap store."""

    round_uid: RoundUid
    ends: str
    given_up: str
    unreachable: str


# In StoredMarks.
END_LETTERS: dict[MembershipEnd | None, str] = {
    None: ".",
    MembershipEnd.SUCCEEDED: "s",
    MembershipEnd.FAILED: "f",
    MembershipEnd.STOPPED: "t",
    MembershipEnd.LOST: "l",
    MembershipEnd.LEFT: "e",
    MembershipEnd.OVERRUN: "o",
}
ENDS = {letter: end for end, letter in END_LETTERS.items() if end is not None}


class StoredCauses(RecordObject, frozen=True, kw_only=True):
    last: StoredCause | None = None
    ending: StoredCause | None = None


class StoredUnreachableWait(RecordObject, frozen=True, kw_only=True):
    uid: NodeUid
    name: str
    round_uid: RoundUid
    bound_s: float


class StoredSuspect(RecordObject, frozen=True, kw_only=True):
    name: str
    rounds: int = 0
    pauses: int = 0
    round: int = 0
    sits_out: bool = False
    why: SitOut = SitOut.FAILING


# Parts of these kinds are lists of objects. The others are one object.
LISTS: dict[str, type[Struct]] = {
    "nodes": StoredNode,
    "gone": StoredGone,
    "seats": Seat,
    "services": Seat,
    "round_causes": StoredCause,
    "unreachable_waits": StoredUnreachableWait,
    "suspects": StoredSuspect,
}
SINGLES: dict[str, type[Struct]] = {"marks": StoredMarks, "causes": StoredCauses}
DECODERS: dict[str, msgspec.json.Decoder[Any]] = {
    **{kind: msgspec.json.Decoder(list[of]) for kind, of in LISTS.items()},  # type: ignore[valid-type]
    **{kind: msgspec.json.Decoder(of) for kind, of in SINGLES.items()},
}
HEAD_DECODER = msgspec.json.Decoder(StoredHead)
# Fields that identify an object. Unknown fields are kept if these are unchanged. Types that are not listed occur once.
_IDENTITY: dict[type[Struct], tuple[str, ...]] = {
    StoredHead: ("uid",),
    StoredRound: ("uid",),
    StoredRecovering: ("uid",),
    StoredNode: ("uid",),
    StoredWorkers: ("round_uid",),
    StoredGone: ("uid",),
    Seat: ("uid", "offer_id"),
    StoredMarks: ("round_uid",),
    StoredCause: ("kind", "uid", "text"),
    Failure: ("rank",),
    StoredUnreachableWait: ("uid", "round_uid"),
    Departure: ("order",),
    StoredSuspect: ("name",),
}


@dataclass(frozen=True, slots=True)
class _More:
    """The fields that a newer release has written into one object of a record, and into the objects inside it, and that
    this release does not know."""

    identity: tuple[Any, ...]
    fields: Mapping[str, Any]
    inner: Mapping[str, _More]


@dataclass(frozen=True, slots=True, eq=False)
class Unknown:
    """The fields and parts of a record that a newer minor version has written and this release does not know. They are
    kept, and written back."""

    minor: int
    uid: JobUid
    head: _More | None
    objects: Mapping[str, Mapping[tuple[Any, ...], _More]]  # by kind of part and identity
    parts: Mapping[str, bytes]  # parts of unknown kinds


# ------------------------------------------------------------------------------------------- unknown fields


def find_unknown(head: bytes, parts: Mapping[str, bytes]) -> Unknown | None:
    """Collect the fields and parts of a loaded record that this release does not know, so that they can be written
    back. None: the record has no newer minor version."""
    raw = msgspec.json.decode(head)
    minor = raw["version"][1]
    if minor <= MINOR:
        return None
    objects: dict[str, dict[tuple[Any, ...], _More]] = {}
    for (kind, _), data in whole_parts(parts).items():
        decoded = msgspec.json.decode(data)
        of, found = (LISTS[kind], decoded) if kind in LISTS else (SINGLES[kind], [decoded])
        for it in found:
            if (more := _more(it, of)) is not None:
                objects.setdefault(kind, {})[more.identity] = more
    strange = {name: data for name, data in parts.items() if part_kind(name) not in DECODERS}
    return Unknown(minor=minor, uid=raw["uid"], head=_more(raw, StoredHead), objects=objects, parts=strange)


def check_version(what: str, version: Any, major: int) -> None:
    """Raise RecordError unless `version` is a list of a major and a minor number, with the major number `major`. `what`
    names it in the error."""
    if not isinstance(version, list) or len(version) != 2 or not all(type(n) is int for n in version):
        raise RecordError(f"its {what} is {version!r}, expected major and minor, as [{major}, 0]")
    if version[0] != major:
        raise RecordError(f"its {what} is {version[0]}.{version[1]}, and this daemon reads {major}.x")


def encode_part(kind: str, made: Any, unknown: Unknown | None) -> bytes:
    """Encode `made`, one part of a record, as JSON. Fields of a newer release in `unknown` are put back into the
    objects that had them."""
    mores = unknown.objects.get(kind) if unknown is not None else None
    if mores is None:
        return msgspec.json.encode(made)
    if kind in SINGLES:
        return msgspec.json.encode(_with_more(made, mores.get(_identity(made))))
    return msgspec.json.encode([_with_more(it, mores.get(_identity(it))) for it in made])


def encode_head(head: StoredHead, unknown: Unknown | None) -> bytes:
    if unknown is None:
        return msgspec.json.encode(head)
    head = replace(head, version=(MAJOR, max(MINOR, unknown.minor)))
    same = unknown.head is not None and unknown.head.identity == _identity(head)
    return msgspec.json.encode(_with_more(head, unknown.head if same else None))


def _with_more(it: Struct, more: _More | None) -> Any:
    """Return the struct `it` for encoding, with the fields of a newer release in `more` put back."""
    if more is None:
        return it
    raw = msgspec.to_builtins(it)
    for name, deeper in more.inner.items():
        inner = getattr(it, name)
        if isinstance(inner, Struct) and _identity(inner) == deeper.identity:
            raw[name] = _with_more(inner, deeper)
    return {**raw, **more.fields}


def _more(raw: Mapping[str, Any], of: type[Struct]) -> _More | None:
    """Return the fields of the JSON object `raw` that the struct type `of` lacks, also those in nested objects. None:
    there are none."""
    fields = {it.name: it.type for it in msgspec.structs.fields(of)}
    more = {name: value for name, value in raw.items() if name not in fields}
    inner = {}
    for name, type_ in fields.items():
        value, kind = raw.get(name), _struct_of(type_)
        if kind is not None and isinstance(value, dict) and (deeper := _more(value, kind)) is not None:
            inner[name] = deeper
    if not more and not inner:
        return None
    return _More(_identity(msgspec.convert(raw, of)), more, inner)


def _identity(it: Struct) -> tuple[Any, ...]:
    return tuple(getattr(it, name) for name in _IDENTITY.get(type(it), ()))


def _struct_of(type_: Any) -> type[Struct] | None:
    """Return the struct type in a field's annotation, such as `Failure` for `Failure | None`. None: it has none."""
    for option in get_args(type_) or (type_,):
        if isinstance(option, type) and issubclass(option, Struct):
            return option
    return None


def part_kind(name: str) -> str:
    return name.partition("+")[0].partition("/")[0]


def whole_parts(parts: Mapping[str, bytes]) -> dict[tuple[str, int], bytes]:
    """Return the parts of a record by kind and number, in order. The pieces of a part that was cut for its length are
    joined, and parts of unknown kinds are left out."""

    def order(name: str) -> tuple[str, int, int]:
        name, _, piece = name.partition("+")
        kind, _, number = name.partition("/")
        return kind, int(number or 0), int(piece or 0)

    whole: dict[tuple[str, int], list[bytes]] = {}
    for name in sorted((name for name in parts if part_kind(name) in DECODERS), key=order):
        kind, number, _ = order(name)
        whole.setdefault((kind, number), []).append(parts[name])
    return {key: b"".join(pieces) for key, pieces in whole.items()}
