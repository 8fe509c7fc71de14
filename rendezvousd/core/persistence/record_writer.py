"""Writes the record of a job, from which a new leader reads it (record_reader.py).

No instant is stored, because the clock of one machine has no meaning on another: the reader starts every timer again.
What each node reports again to a new leader (its offer, the status of its workers) is not stored either, if its
consequences are: which membership ended how, who gave up a seat, what broke the round. So most reports change no
record. A leader that takes over treats members as alive until they report or their time runs out.

A record has a head and parts, both in JSON. A part has nodes that arrived one after the other, because these often
change together. So the report of one node rewrites one part and not a megabyte.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from msgspec.structs import replace

from rendezvousd.core.failures.ledger import Fault
from rendezvousd.core.failures.standing import pauses_in_row
from rendezvousd.core.job import Job
from rendezvousd.core.membership.cause import Cause
from rendezvousd.core.membership.counts import membership_open
from rendezvousd.core.membership.lineup import PLAIN
from rendezvousd.core.membership.node import Node
from rendezvousd.core.membership.state import Seat
from rendezvousd.core.persistence.records import (
    END_LETTERS,
    MAJOR,
    MINOR,
    StoredCause,
    StoredCauses,
    StoredCommand,
    StoredEnding,
    StoredGone,
    StoredHead,
    StoredMarks,
    StoredNode,
    StoredRecovering,
    StoredRound,
    StoredStop,
    StoredSuspect,
    StoredUnreachableWait,
    StoredWorkers,
    Unknown,
    encode_head,
    encode_part,
)
from rendezvousd.core.round import StopPlan

# Nodes, seats or departures in one part. This makes parts of some 10 KB, which etcd writes as fast as a few bytes, and
# 160 parts for 10,000 nodes, so that their names fit into the head.
PER_PART = 64
# The longest part. etcd accepts requests of 1.5 MB, and a few names are added. The texts of all failures together can
# be longer.
PART_BYTES = 512 << 10


@dataclass(frozen=True, slots=True, eq=False)
class Record:
    """A job as it is stored. `parts` by name, each at most PART_BYTES long. Unchanged parts are the same objects."""

    job: Job
    head: bytes
    parts: Mapping[str, bytes]
    nodes: list[Node]  # of the job, in its order
    whole: Mapping[str, bytes]  # before long parts are cut
    sources: Mapping[str, Sequence[object]]  # the values that each part was made from
    unknown: Unknown | None = field(default=None)


def dump(job: Job, last: Record | None = None, unknown: Unknown | None = None) -> Record:
    """Return the record of a job. Unchanged parts of `last`, a record of the same run id, are used again. `unknown` is
    what this version does not know in the stored record; it is taken from `last` if it is not given."""
    if unknown is None and last is not None:
        unknown = last.unknown
    nodes = last.nodes if last is not None and last.job.nodes is job.nodes else list(job.nodes.values())
    sources = _sources(job, nodes, last)
    whole = {}
    for name, source in sources.items():
        if last is not None and name in last.sources and _same(last.sources[name], source):
            whole[name] = last.whole[name]
        else:
            kind = name.partition("/")[0]
            whole[name] = encode_part(kind, _PARTS[kind](job, source), unknown)
    parts = {}
    for name, data in whole.items():
        if len(data) <= PART_BYTES:
            parts[name] = data
        else:
            pieces = range(0, len(data), PART_BYTES)
            parts.update({f"{name}+{i}": data[at : at + PART_BYTES] for i, at in enumerate(pieces)})
    if unknown is not None and unknown.uid == job.uid:
        parts.update(unknown.parts)
    head = encode_head(_head(job), unknown)
    return Record(job=job, head=head, parts=parts, nodes=nodes, whole=whole, sources=sources, unknown=unknown)


# ------------------------------------------------------------------------------------------------------ parts


def _sources(job: Job, nodes: list[Node], last: Record | None) -> dict[str, Sequence[object]]:
    """Return by the name of each part of the record the objects that it is encoded from. A part whose objects are the
    same as in `last` need not be encoded again."""
    sources = _nodes_sources(job, nodes, last)
    if last is not None and job.gone is last.job.gone:
        sources.update(_kept(last, "gone"))
    else:
        sources.update(_grouped("gone", ((d.order, (uid, d)) for uid, d in job.gone.items())))
    round_, old = job.round, last.job.round if last is not None else None
    if round_ is not None:
        if last is not None and old is not None and old.seats is round_.seats:
            sources.update(_kept(last, "seats"))
        else:
            sources.update(_grouped("seats", ((seat.group_rank, (seat,)) for seat in round_.seats)))
        if round_.services:
            sources["services"] = round_.services
        if round_.ends or round_.given_up or round_.unreachable:
            sources["marks"] = (round_.uid, round_.ends, round_.given_up, round_.unreachable)
        if round_.causes:
            sources["round_causes"] = round_.causes
    if job.unreachable_waits:
        sources["unreachable_waits"] = (job.unreachable_waits,)
    if any(fault.is_in_row for fault in job.failures.hosts.faults):
        sources["suspects"] = (job.failures.hosts.faults,)
    if job.last_cause is not None or (job.ending is not None and job.ending.cause is not None):
        sources["causes"] = (job.last_cause, job.ending.cause if job.ending is not None else None)
    return sources


def _nodes_sources(job: Job, nodes: list[Node], last: Record | None) -> dict[str, Sequence[object]]:
    """Group `nodes` into the parts of the record by arrival. The groups of `last` are used again if none of their nodes
    has changed, so one change among 10,000 nodes is found within 1 ms."""
    key = _stubs_key(job)
    if last is None or key != _stubs_key(last.job):
        return _grouped("nodes", ((node.arrival, (node,)) for node in nodes), key)
    if nodes is last.nodes:
        return _kept(last, "nodes")
    went, came = _difference(last.nodes, nodes)
    gone = {id(node) for node in went}
    changed: dict[str, list[object]] = {}
    for name in {f"nodes/{node.arrival // PER_PART}" for node in (*went, *came)}:
        changed[name] = [item for item in last.sources.get(name, (key,)) if id(item) not in gone]
    for node in came:
        changed[f"nodes/{node.arrival // PER_PART}"].append(node)
    sources = {**_kept(last, "nodes"), **changed}
    return {name: source for name, source in sources.items() if len(source) > 1}


def _difference(before: list[Node], after: list[Node]) -> tuple[list[Node], list[Node]]:
    """Return which nodes, as objects, are only in the first list and which only in the second.

    A map keeps its order when one entry changes, so all differences are between the common begin and the common end.
    """
    head = _alike(before, after)
    tail = min(_alike(reversed(before), reversed(after)), min(len(before), len(after)) - head)
    before, after = before[head : len(before) - tail], after[head : len(after) - tail]
    ids_before, ids_after = set(map(id, before)), set(map(id, after))  # both exist, so no id is used twice
    went = [node for node in before if id(node) not in ids_after]
    return went, [node for node in after if id(node) not in ids_before]


def _alike(one: Iterable[Node], other: Iterable[Node]) -> int:
    """Return the length of the common beginning of both sequences, comparing the nodes by identity."""
    number = 0
    for a, b in zip(one, other, strict=False):
        if a is not b:
            break
        number += 1
    return number


def _grouped(
    kind: str, items: Iterable[tuple[int, tuple[object, ...]]], *common: object
) -> dict[str, Sequence[object]]:
    groups: dict[int, list[object]] = {}
    for order, item in items:
        groups.setdefault(order // PER_PART, list(common)).extend(item)
    return {f"{kind}/{number}": group for number, group in groups.items()}


def _kept(last: Record, kind: str) -> dict[str, Sequence[object]]:
    return {name: source for name, source in last.sources.items() if name.startswith(f"{kind}/")}


def _same(one: Sequence[object], other: Sequence[object]) -> bool:
    """Return whether both sequences have the same objects. It compares by identity, and only strings by value, because
    comparing values would cost as much as encoding them."""
    if one is other:
        return True
    return len(one) == len(other) and all(
        a is b or (type(a) is str and a == b) for a, b in zip(one, other, strict=True)
    )


def _stubs_key(job: Job) -> str:
    """Return the uid of the last round. When it changes, all nodes are encoded again, because the result of `_stub`
    depends on it."""
    return job.round.uid if job.round is not None else ""


# --------------------------------------------------------------------------------------------------- encoding


def _head(job: Job) -> StoredHead:
    round_, ending, recovering = job.round, job.ending, job.recovering
    return StoredHead(
        version=(MAJOR, MINOR),
        lineup=PLAIN if job.lineup == PLAIN else job.lineup,  # only the default itself is left out
        run_id=job.run_id,
        uid=job.uid,
        spec=job.spec,
        submitted=job.submitted,
        submission=job.identity.submission,
        exclusive=job.identity.exclusive,
        commands=tuple(
            StoredCommand(script=it.script, arguments=it.arguments, directory=it.directory) for it in job.commands
        ),
        trainings=job.rescue.trainings,
        lineage=job.rescue.lineage,
        users=job.identity.users,
        arrivals=job.arrivals,
        departures=job.departures,
        watermark=job.watermark,
        # the instant itself has no meaning on another machine
        backoff=replace(job.scaling.backoff, admitted_at=None if job.scaling.backoff.admitted_at is None else 0.0),
        lease_s=job.lease_s,
        round=None
        if round_ is None
        else StoredRound(
            uid=round_.uid,
            number=round_.number,
            restart_count=round_.restart_count,
            admitted=round_.admitted,
            same_training=round_.same_training,
            elastic_nodes=round_.elastic_nodes,
            broken=round_.broken_at is not None,
            final=round_.final,
            done=round_.done,
            notice=round_.notice,
            stop=None if round_.stop is None else _stop(round_.stop),
        ),
        recovering=None
        if recovering is None
        else StoredRecovering(uid=recovering.uid, number=recovering.number, size=recovering.size),
        lost=job.lost_at is not None,
        apart=job.failures.apart_at is not None,
        ending=None
        if ending is None
        else StoredEnding(
            outcome=ending.outcome, exit_code=ending.exit_code, may_exit=ending.may_exit, unix_s=ending.unix_s
        ),
    )


def _stop(plan: StopPlan) -> StoredStop:
    return StoredStop(cause=_cause(plan.cause, 0.0), grace_s=plan.grace_s, call=plan.call)


def _nodes_part(job: Job, source: Sequence[Any]) -> list[StoredNode]:
    nodes: list[Node] = sorted(source[1:], key=lambda node: node.arrival)
    return [
        StoredNode(
            uid=node.uid,
            name=node.name,
            arrival=node.arrival,
            slots=node.spec.slots,
            role=node.spec.role,
            node_rank=node.spec.node_rank,
            topology=node.spec.topology,
            domain="" if node.health is None else node.health.domain,
            stop_grace_s=node.spec.stop_grace_s,
            leaving=node.leaving,
            drain=node.drain,
            worker_group=_stub(job, node),
            cooling=node.cooling_until_at is not None,
            sits_out=node.sits_out,
            unreachables=node.unreachables,
            overdue=node.overdue,
            machine=node.machine,
            is_service=node.spec.is_service,
        )
        for node in nodes
    ]


def _stub(job: Job, node: Node) -> StoredWorkers | None:
    """Return the live workers that `node` still has of a round in which it is no open member, for its record. None: it
    has none. Nothing else in the record shows that the next round must wait for them (No overlap)."""
    worker_group = node.worker_group
    if worker_group is None or not worker_group.alive or membership_open(job, node):
        return None
    return StoredWorkers(
        round_uid=worker_group.round_uid, round=worker_group.round, phase=worker_group.phase, alive=worker_group.alive
    )


def _gone_part(job: Job, source: Sequence[Any]) -> list[StoredGone]:
    pairs = zip(source[::2], source[1::2], strict=True)
    return [StoredGone(uid=uid, departure=gone) for uid, gone in sorted(pairs, key=lambda pair: pair[1].order)]


def _seats_part(job: Job, source: Sequence[Any]) -> Sequence[Seat]:
    return source


def _marks_part(job: Job, source: Sequence[Any]) -> StoredMarks:
    assert job.round is not None
    round_uid, ends, given_up, unreachable = source
    uids = [seat.uid for seat in job.round.members]
    return StoredMarks(
        round_uid=round_uid,
        ends="".join(END_LETTERS[ends.get(uid)] for uid in uids),
        given_up="".join(END_LETTERS[given_up.get(uid)] for uid in uids),
        unreachable="".join("x" if uid in unreachable else "." for uid in uids),
    )


def _unreachable_waits_part(job: Job, source: Sequence[Any]) -> list[StoredUnreachableWait]:
    return [
        StoredUnreachableWait(uid=uid, name=found.name, round_uid=found.round_uid, bound_s=found.bound_s)
        for uid, found in sorted(source[0].items())
    ]


def _suspects_part(job: Job, source: Sequence[Any]) -> list[StoredSuspect]:
    """Summarise by host the faults that have come in a row, so that the next leader continues their pauses. Nodes
    return the rest of the ledger in their memo, except those of stock torchrun."""
    rows: dict[str, list[Fault]] = {}
    for fault in source[0]:
        if fault.is_in_row:
            rows.setdefault(fault.host.name, []).append(fault)
    return [
        StoredSuspect(
            name=name,
            rounds=len(row),
            pauses=pauses_in_row(row),
            round=row[-1].round,
            sits_out=bool(row[-1].pause),
            why=row[-1].sit_out,
        )
        for name, row in sorted(rows.items())
    ]


def _round_causes_part(job: Job, source: Sequence[Any]) -> list[StoredCause]:
    earliest = min(cause.at for cause in source)
    return [_cause(cause, cause.at - earliest) for cause in source]


def _causes_part(job: Job, source: Sequence[Any]) -> StoredCauses:
    last, ending = source
    return StoredCauses(
        last=None if last is None else _cause(last, 0.0),
        ending=None if ending is None else _cause(ending, 0.0),
    )


def _cause(cause: Cause, after_s: float) -> StoredCause:
    return StoredCause(
        kind=cause.kind,
        after_s=after_s,
        text=cause.text,
        note=cause.note,
        try_note=cause.try_note,
        refused_step=cause.refused_step,
        by_chaos=cause.by_chaos,
        uid=cause.uid,
        name=cause.name,
        failure=cause.failure,
    )


_PARTS = {
    "nodes": _nodes_part,
    "gone": _gone_part,
    "seats": _seats_part,
    "services": _seats_part,
    "marks": _marks_part,
    "round_causes": _round_causes_part,
    "causes": _causes_part,
    "unreachable_waits": _unreachable_waits_part,
    "suspects": _suspects_part,
}
