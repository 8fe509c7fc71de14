"""Reads a job from the record that record_writer.py has written (Takeover)."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

import msgspec
from immutables import Map
from msgspec.structs import replace

from rendezvousd.common.model import NO_ROUND, Health
from rendezvousd.core.failures.ledger import HOST_FAULTS_MAX, Fault, FaultKind, FaultLedger
from rendezvousd.core.failures.standing import pauses_in_row
from rendezvousd.core.failures.state import JobFailures
from rendezvousd.core.identity.state import JobIdentity
from rendezvousd.core.job import Job
from rendezvousd.core.membership.cause import LONG_AGO_S, Cause
from rendezvousd.core.membership.command import Command
from rendezvousd.core.membership.counts import offer_state, recompute
from rendezvousd.core.membership.host import HostKey, SitOut
from rendezvousd.core.membership.lease_math import pause_s
from rendezvousd.core.membership.node import Node, NodeSpec, NodeUid, WorkerGroupStatus
from rendezvousd.core.membership.state import Ending, Recovery, Seat, UnreachableWait
from rendezvousd.core.persistence import earlier_causes
from rendezvousd.core.persistence.records import (
    DECODERS,
    ENDS,
    HEAD_DECODER,
    LISTS,
    MAJOR,
    MINOR,
    RecordError,
    StoredCause,
    StoredCauses,
    StoredGone,
    StoredHead,
    StoredMarks,
    StoredNode,
    StoredRound,
    StoredStop,
    StoredSuspect,
    StoredUnreachableWait,
    check_version,
    whole_parts,
)
from rendezvousd.core.rescue.state import JobRescue
from rendezvousd.core.round import Round, StopPlan
from rendezvousd.core.scaling.state import JobScaling

# Stored failures are dated this long (1 ms) after the takeover, until their nodes report their true age again.
LATER_S = 2**-10


def load(head: bytes, parts: Mapping[str, bytes], *, seed: str, now: float, overlap_s: float = 0.0) -> Job:
    """Decode a `Job` from the `head` and the `parts` of its record, with every timer started again at `now`. The
    earlier leader may have answered nodes until `overlap_s` after `now`. Raises RecordError."""
    problem = "it is damaged"
    try:
        version = msgspec.json.decode(head)["version"]
        check_version("version", version, MAJOR)
        if version[1] > MINOR:
            problem = f"its version is {MAJOR}.{version[1]}, and it has a value that version {MAJOR}.{MINOR} lacks"
        return _job(HEAD_DECODER.decode(head), _join(parts), seed, now, now + overlap_s)
    except (ValueError, KeyError, TypeError, IndexError, AttributeError) as error:
        raise RecordError(f"{problem}: {type(error).__name__}: {error}") from error


NO_MARKS = StoredMarks(round_uid=NO_ROUND, ends="", given_up="", unreachable="")
NO_CAUSES = StoredCauses()


@dataclass(slots=True)
class _Parts:
    """All parts of a record, decoded."""

    nodes: list[StoredNode] = field(default_factory=list)
    gone: list[StoredGone] = field(default_factory=list)
    seats: list[Seat] = field(default_factory=list)
    services: list[Seat] = field(default_factory=list)
    round_causes: list[StoredCause] = field(default_factory=list)
    unreachable_waits: list[StoredUnreachableWait] = field(default_factory=list)
    suspects: list[StoredSuspect] = field(default_factory=list)
    marks: StoredMarks = NO_MARKS
    causes: StoredCauses = NO_CAUSES


def _join(parts: Mapping[str, bytes]) -> _Parts:
    joined = _Parts()
    for (kind, _), data in whole_parts(parts).items():
        found = DECODERS[kind].decode(data)
        if kind in LISTS:
            getattr(joined, kind).extend(found)
        else:
            setattr(joined, kind, found)
    return joined


def _job(head: StoredHead, parts: _Parts, seed: str, now: float, answered_until_at: float) -> Job:
    ending, recovering, causes = head.ending, head.recovering, parts.causes
    job = Job(
        run_id=head.run_id,
        uid=head.uid,
        seed=seed,
        spec=head.spec,
        submitted=head.submitted,
        lineup=head.lineup,
        began_at=now,
        timed=False,
        commands=tuple(Command(**msgspec.structs.asdict(it)) for it in head.commands),
        arrivals=head.arrivals,
        gone=Map((it.uid, it.departure) for it in parts.gone),
        departures=head.departures,
        round=None if head.round is None else _read_round(head.round, parts, now),
        last_cause=_read_cause_or_none(causes.last, now),
        watermark=head.watermark,
        lease_s=head.lease_s,
        unreachable_waits=Map(
            [_read_unreachable_wait(stored, answered_until_at) for stored in parts.unreachable_waits]
        ),
        answered_until_at=answered_until_at,
        ending=None
        if ending is None
        else Ending(
            outcome=ending.outcome,
            at=now,
            exit_code=ending.exit_code,
            cause=_read_cause_or_none(causes.ending, now),
            may_exit=ending.may_exit,
            unix_s=ending.unix_s,
            timed=False,
        ),
        # the window starts again, and members report again
        recovering=None
        if recovering is None
        else Recovery(uid=recovering.uid, number=recovering.number, size=recovering.size, began_at=now, last_at=now),
        lost_at=now if head.lost else None,
        hold_until_at=now + head.spec.timing.recovery_s if head.lost and parts.nodes else None,
        last_arrival_at=now,
        identity=JobIdentity(submission=head.submission, exclusive=head.exclusive, users=head.users),
        rescue=JobRescue(trainings=head.trainings, lineage=head.lineage),
        scaling=JobScaling(
            backoff=replace(head.backoff, admitted_at=None if head.backoff.admitted_at is None else now)
        ),
        failures=JobFailures(
            hosts=_read_suspects(parts, head.spec.timing.cooldown_max_s, now), apart_at=now if head.apart else None
        ),
    )
    nodes = [_read_node(job, stored, now) for stored in parts.nodes]
    return recompute(replace(job, nodes=Map([(node.uid, node) for node in nodes])), now, job.spec.timing.recovery_s)


def _read_node(job: Job, stored: StoredNode, now: float) -> Node:
    worker_group, unreachable = stored.worker_group, stored.sits_out is SitOut.UNREACHABLE
    times = (
        stored.unreachables
        if unreachable
        else pauses_in_row(job.failures.hosts.of(HostKey(stored.name, stored.machine)))
    )
    cooldown_s = pause_s(job.spec.timing, times - 1)
    node = Node(
        uid=stored.uid,
        name=stored.name,
        arrival=stored.arrival,
        spec=NodeSpec(
            slots=stored.slots,
            role=stored.role,
            node_rank=stored.node_rank,
            topology=stored.topology,
            stop_grace_s=stored.stop_grace_s,
            is_service=stored.is_service,
        ),
        worker_group=None
        if worker_group is None
        else WorkerGroupStatus(
            round_uid=worker_group.round_uid,
            round=worker_group.round,
            phase=worker_group.phase,
            alive=worker_group.alive,
        ),
        health=Health(domain=stored.domain) if stored.domain else None,
        leaving=stored.leaving,
        drain=stored.drain,
        cooling_until_at=now + cooldown_s if stored.cooling else None,
        sits_out=stored.sits_out,
        unreachables=stored.unreachables,
        state_at=now,
        overdue=stored.overdue,
        machine=stored.machine,
        inherited=True,
    )
    # the offer state of an overdue node is the one in which it is overdue; all others are derived when the job is
    # complete
    return replace(node, offer_state=offer_state(job, node)) if node.overdue else node


def _read_suspects(parts: _Parts, longest_pause_s: float, now: float) -> FaultLedger:
    """Rebuild a fault ledger from the record's suspected hosts, with one fault for each round that a suspect has
    broken. A pause that was running starts again."""
    machines = {node.name: node.machine for node in parts.nodes}
    faults = []
    for stored in parts.suspects:
        host = HostKey(stored.name, machines.get(stored.name, ""))
        is_spawn = stored.why is SitOut.SPAWN
        last = Fault(host=host, kind=FaultKind.UNCLEAR, round=stored.round, is_spawn=is_spawn, is_in_row=True)
        earlier = replace(last, pause=stored.pauses, age_s=longest_pause_s)
        faults += [earlier] * (min(stored.rounds, HOST_FAULTS_MAX) - 1)
        faults.append(replace(last, pause=stored.pauses) if stored.sits_out else last)
    return FaultLedger(faults=tuple(faults), at=now)


def _read_unreachable_wait(stored: StoredUnreachableWait, read_at: float) -> tuple[NodeUid, UnreachableWait]:
    """Rebuild the wait for the workers of an unreachable node. It starts again at `read_at`, because the earlier leader
    may have read from the node until then."""
    bound_s = stored.bound_s
    return stored.uid, UnreachableWait(
        name=stored.name, round_uid=stored.round_uid, bound_s=bound_s, until_at=read_at + bound_s
    )


def _read_round(stored: StoredRound, parts: _Parts, now: float) -> Round:
    seats, marks = (*parts.seats, *parts.services), parts.marks
    if not parts.seats:
        raise ValueError("a round without seats")
    return Round(
        uid=stored.uid,
        number=stored.number,
        seats=tuple(parts.seats),
        services=tuple(parts.services),
        index=Map((seat.uid, seat.group_rank) for seat in seats),
        world_size=sum(seat.slots for seat in parts.seats),
        restart_count=stored.restart_count,
        sealed_at=now,
        admitted=stored.admitted,
        same_training=stored.same_training,
        elastic_nodes=stored.elastic_nodes,
        given_up=Map((seats[i].uid, ENDS[letter]) for i, letter in enumerate(marks.given_up) if letter != "."),
        ends=Map((seats[i].uid, ENDS[letter]) for i, letter in enumerate(marks.ends) if letter != "."),
        causes=_read_round_causes(parts.round_causes, now),
        unreachable=frozenset(seats[i].uid for i, letter in enumerate(marks.unreachable) if letter != "."),
        broken_at=now if stored.broken else None,
        final=stored.final,
        done=stored.done,
        notice=stored.notice,
        stop=None if stored.stop is None else _read_stop(stored.stop, now),
    )


def _read_round_causes(stored: list[StoredCause], now: float) -> tuple[Cause, ...]:
    """Rebuild the stored causes of a broken round, with instants on this daemon's clock. A cause that came before all
    failures, such as the loss of a node, is dated before any failure that nodes report again."""
    failed_first = any(it.kind.is_failure and not it.after_s for it in stored)
    return tuple(_read_cause(it, now + (LATER_S if failed_first else -LONG_AGO_S)) for it in stored)


def _read_stop(stored: StoredStop, now: float) -> StopPlan:
    """Rebuild the plan of an agreed stop from its record. Its grace starts again at `now`."""
    cause = _read_cause(stored.cause, now + LATER_S)
    return StopPlan(cause=cause, grace_s=stored.grace_s, until_at=now + stored.grace_s, call=stored.call)


def _read_cause_or_none(stored: StoredCause | None, now: float) -> Cause | None:
    return None if stored is None else _read_cause(stored, now)


def _read_cause(stored: StoredCause, now: float) -> Cause:
    stored = earlier_causes.with_fields(stored)
    return Cause(
        kind=stored.kind,
        at=now + stored.after_s,
        text=stored.text,
        note=stored.note,
        try_note=stored.try_note,
        refused_step=stored.refused_step,
        by_chaos=stored.by_chaos,
        uid=stored.uid,
        name=stored.name,
        failure=stored.failure,
    )
