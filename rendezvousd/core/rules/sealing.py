"""When a round is sealed, and with which nodes (Members first, No overlap, Bounded waits)."""

from __future__ import annotations

import hashlib
from collections import Counter

from immutables import Map
from msgspec.structs import replace

from rendezvousd.common.model import Grow, RoundUid
from rendezvousd.core import lineup, segments, shape
from rendezvousd.core.command import or_entry, to_continue
from rendezvousd.core.counts import recompute
from rendezvousd.core.differences import continuation, differences, repetition
from rendezvousd.core.model import Job, Node, OfferState, Round, Seat
from rendezvousd.core.ranks import assign_ranks, choose, in_places, order, seat_index, unmet_wishes
from rendezvousd.core.ring import ring_of
from rendezvousd.core.rules import awaited, descriptions, health, partners, programs


def ready(job: Job) -> int:
    """Return how many nodes the next round would have if it were sealed now."""
    return min(largest(job), shape.seatable(job))


def largest(job: Job) -> int:
    """Return how many nodes a round has when all are there."""
    return shape.fit(job, job.spec.wanted_nodes) if job.work.node_counts else job.spec.wanted_nodes


def settles(job: Job) -> bool:
    """Return whether the next round has a last call: a first round, or one that lacks survivors."""
    return job.round is None or job.counts.members < job.spec.min_nodes or awaited.until_at(job) is not None


def blocked(job: Job) -> bool:
    """Return whether the next round waits for something else than the last call: enough nodes, the root cause, the end
    of old workers (also on unreachable nodes), a member, the return of lost nodes, or a pause in an outage.

    Rule "Members first": The seats of the next round belong to the surviving members. A newcomer gets a seat only if a
    member gave it up, or is degraded.
    Why: A fast newcomer must not push out a node that has been training.
    Checked in tests/daemon/unit/core/rules/test_sealing.py.

    Rule "No overlap": No round is sealed while an attached node reports workers that act in an earlier round.
    Why: Two workers with one rank would write to the same files.
    Checked in tests/daemon/unit/core/rules/test_sealing.py.
    """
    return (
        job.recovering is not None
        or job.enough_at is None
        or job.cause_open
        or job.hold_until_at is not None
        or job.work.retry_at is not None
        or bool(job.unreachable_waits)
        or job.counts.busy > 0
        or _awaits_member(job)
    )


def _awaits_member(job: Job) -> bool:
    return any(counts.members_ready < counts.members for counts in (job.counts, *job.parts.values()))


def has_enough(job: Job) -> bool:
    """Return whether the ready nodes could form a round."""
    return ready(job) >= shape.least(job) and shape.has_ready_parts(job)


def awaits_offers(job: Job) -> bool:
    """Return whether the next round waits for nodes that have joined, and are not ready yet."""
    return _awaits_member(job) or not has_enough(job)


def expects_survivors(job: Job, now: float) -> bool:
    """Return whether a first round waits, because the missing nodes may train on from an earlier daemon."""
    return job.watermark.round == 0 and now < job.expects_until_at


def seal_due_at(job: Job) -> float | None:
    """Return when the last call ends. None if the next round has none, or waits for something else too."""
    if not job.gathering or blocked(job) or not settles(job):
        return None
    due_at = max(_last_call_ends_at(job), awaited.until_at(job) or 0.0)
    return job.expects_until_at if expects_survivors(job, due_at) else due_at


def _last_call_ends_at(job: Job) -> float:
    assert job.enough_at is not None
    timing = job.spec.timing
    cap_at = job.enough_at + timing.last_call_max_s
    if job.counts.unready:
        return cap_at  # an admitted node that is not ready yet is waited for until the limit
    return min(cap_at, max(job.last_arrival_at, job.enough_at - timing.last_call_s) + timing.last_call_s)


def note_enough(job: Job, now: float) -> Job:
    """Return the job with `enough_at` set or cleared."""
    enough = job.gathering and has_enough(job)
    if enough == (job.enough_at is not None):
        return job
    return replace(job, enough_at=now if enough else None)


def seal_if_due(job: Job, now: float) -> Job:
    """Return the job with its next round sealed, if it waits for nothing."""
    if not job.gathering or blocked(job):
        return job
    if settles(job) and ready(job) < largest(job):
        due_at = seal_due_at(job)
        if due_at is None or now < due_at:
            return job
    return _seal(job, now)


def _seal(job: Job, now: float) -> Job:
    able = [n for n in job.nodes.values() if n.offer_state is OfferState.READY and n.usable]
    ordered = _trainers(job, [node for node in able if not node.spec.is_service])
    serving = _services(job, able)
    newcomers = [n for n in ordered if not n.member]
    wishes = unmet_wishes(ordered, frozenset(n.uid for n in newcomers))
    seats = assign_ranks(ordered)
    services = assign_ranks(serving, after=seats)
    number = job.watermark.round + 1
    last = job.round
    notices = (
        continuation(job, now),
        wishes,
        differences(ordered),
        repetition(job),
        health.notice(job),
        job.notice,
    )
    round_ = Round(
        uid=RoundUid(hashlib.blake2b(f"{job.seed} {job.uid} {number}".encode(), digest_size=12).hexdigest()),
        number=number,
        seats=seats,
        services=services,
        index=Map(seat_index(seats + services)),
        world_size=sum(seat.slots for seat in seats),
        restart_count=job.watermark.restarts_used,
        sealed_at=now,
        admitted=last is not None and any(n.uid not in last.index for n in newcomers),
        notice="\n".join(filter(None, notices)),
        host_seat=next((rank + 1 for rank, node in enumerate(ordered + serving) if node.hosts_daemon), 0),
        scripts=programs.scripts(ordered),
        alike_roles=programs.alike_roles(ordered),
        ring=ring_of([(node.uid, node.paths) for node in ordered]),
        pairing=partners.pair(job, ordered, number),
    )
    watermark = replace(job.watermark, round=number, round_uid=round_.uid, group_size=len(round_.index))
    cause = last.cause if last is not None else None
    job = replace(
        job, round=round_, last_cause=cause, watermark=watermark, enough_at=None, short_at=None, waiting_at=None
    )
    job = descriptions.compare(job, ordered)
    commands = to_continue(or_entry(node.command, node.entry) for node in ordered)
    return recompute(replace(job, commands=commands, lineup=_lineup(job, ordered, last), lost_at=None, notice=""), now)


def _lineup(job: Job, ordered: list[Node], last: Round | None) -> lineup.Lineup:
    """Return the lineup of the job after it has sealed a round of these nodes."""
    is_first = last is None or not all(seat.slots for seat in last.seats)  # or a new daemon lacks some of its seats
    if is_first and not job.lineup.roles and not job.spec.segment_size:
        return lineup.with_roles(job.lineup, [(node.spec.role, or_entry(node.command, node.entry)) for node in ordered])
    has_grown = 0 < len(job.lineup.places) < len(ordered)
    return replace(job.lineup, places=tuple(node.spec.role for node in ordered)) if has_grown else job.lineup


def _trainers(job: Job, able: list[Node]) -> list[Node]:
    """Return the nodes that train in the next round, by group rank.

    Rule "Roles": If the roles of a first round run different commands, each later round has all of these roles, and no
    spare takes a place of another role. A round with the same roles as the last one has each of them at the same ranks.
    Why: A learner sends its weights from a fixed rank, and no actor can do its work.
    Checked in tests/daemon/unit/core/rules/test_roles.py.
    """
    last = job.round
    seats = () if last is None else last.seats
    if job.lineup.roles:
        preferred = sorted(able, key=lambda node: (not node.member, node.arrival))
        roles = lineup.layout(job.lineup, [node.spec.role for node in preferred], ready(job))
        chosen = []
        for role, count in Counter(roles).items():
            chosen += _chosen(job, seats, [node for node in able if node.spec.role == role], count)
    else:
        able, size = _without_late(job, able, ready(job))
        if job.spec.segment_size:
            able = health.without_degraded(job, able, size)
            return segments.arrange(last, *_by_membership(able), job.spec.segment_size, size)
        roles = [seat.role for seat in seats]
        chosen = _chosen(job, seats, able, size)
    ordered = order(last, *_by_membership(chosen))
    has_places = len(set(roles)) > 1 and Counter(roles) == Counter(node.spec.role for node in ordered)
    return in_places(roles, seats, ordered, keeps_first=True) if has_places else ordered


def _services(job: Job, able: list[Node]) -> list[Node]:
    """Return the services of the next round, by name and index. A survivor keeps its index."""
    seats = () if job.round is None else job.round.services
    nodes = []
    for need in job.lineup.needs:
        offered = [node for node in able if node.spec.part == lineup.Part(True, need.service)]
        nodes += order(None, (), _chosen(job, seats, offered, need.count))
    return in_places([node.spec.role for node in nodes], seats, nodes, keeps_first=False)


def _chosen(job: Job, last: tuple[Seat, ...], able: list[Node], size: int) -> list[Node]:
    """Return this number of the nodes, survivors first. If those are too many, the last ones become spares."""
    survivors, candidates = _by_membership(health.without_degraded(job, able, size))
    if (round_ := job.round) is not None and len(survivors) > size:
        survivors = sorted(survivors, key=lambda node: round_.index[node.uid])[:size]
    return [*survivors, *choose(last, survivors, candidates, size - len(survivors))]


def _by_membership(nodes: list[Node]) -> tuple[list[Node], list[Node]]:
    """Return the survivors and the newcomers."""
    return [node for node in nodes if node.member], [node for node in nodes if not node.member]


def _without_late(job: Job, able: list[Node], size: int) -> tuple[list[Node], int]:
    """Return the nodes to choose from, and the size of the round.

    Rule "Late seats": A node that can start its missing workers without a round gets no seat, if a member with all its
    workers has the state, and the others can form a round. It returns without a growth delay when they are ready.
    Why: The others would wait for the whole set-up of a new worker.
    Checked in tests/daemon/unit/core/rules/test_late_seats.py.
    """
    others = [n for n in able if not n.gets_ready] if job.counts.holders else able
    if len(others) == len(able) or not any(n.member and n.work is not None and n.work.holds_state for n in others):
        return able, size
    count = shape.count(others, job.spec.segment_size).able if job.spec.segment_size else len(others)
    smaller = shape.fit(job, min(count, size))
    least = size if job.spec.grow is Grow.NEVER else job.spec.min_nodes  # it could not return
    return (others, smaller) if smaller >= least else (able, size)
