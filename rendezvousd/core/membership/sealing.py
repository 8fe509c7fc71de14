"""How many nodes the next round can have, and its sealing (Started nodes).

waits.py decides when.
"""

from __future__ import annotations

import hashlib

from immutables import Map
from msgspec.structs import replace

from rendezvousd.common.model import RoundUid
from rendezvousd.core.job import Job
from rendezvousd.core.membership import lineup, shape
from rendezvousd.core.membership.command import or_entry, to_continue
from rendezvousd.core.membership.counts import recompute
from rendezvousd.core.membership.node import Node
from rendezvousd.core.membership.ranks import assign_ranks, seat_index
from rendezvousd.core.round import Round

STARTED_S = 600.0  # a cold node may need minutes to import its image
_OF_LAST_CALL = frozenset({"last_call_s", "last_call_max_s"})


def ready(job: Job) -> int:
    """Return how many nodes the next round would have if it were sealed now."""
    return min(largest(job), shape.seatable(job))


def largest(job: Job) -> int:
    """Return the size of a full round, which is sealed without a last call."""
    return shape.fit(job, job.spec.wanted_nodes) if job.round_sizes else job.spec.wanted_nodes


def has_enough(job: Job) -> bool:
    """Return whether the ready nodes could form a round."""
    return ready(job) >= shape.least(job) and shape.has_ready_parts(job)


def note_expected(job: Job, count: int) -> Job:
    """Remember the greatest number of nodes that a launcher expects."""
    return replace(job, expected_nodes=count) if count > job.expected_nodes else job


def note_enough(job: Job, now: float) -> Job:
    """Set `job.enough_at` when the ready nodes first suffice for a round, and clear it when they do not. The last call
    counts from that instant."""
    enough = job.gathering and has_enough(job)
    if enough == (job.enough_at is not None):
        return job
    return replace(job, enough_at=now if enough else None)


def seal(job: Job, ordered: list[Node], serving: list[Node], notice: str, now: float) -> Job:
    """Begin the next round: give it a number, a uid and ranks, and make it `job.round`.

    `ordered` and `serving` are the nodes that train and the services, as seating.py has chosen and ordered them.
    `notice` has warnings that all nodes print.
    """
    seats = assign_ranks(ordered)
    services = assign_ranks(serving, after=seats)
    number = job.watermark.round + 1
    last = job.round
    round_ = Round(
        uid=RoundUid(hashlib.blake2b(f"{job.seed} {job.uid} {number}".encode(), digest_size=12).hexdigest()),
        number=number,
        seats=seats,
        services=services,
        index=Map(seat_index(seats + services)),
        world_size=sum(seat.slots for seat in seats),
        restart_count=job.watermark.restarts_used,
        sealed_at=now,
        admitted=last is not None and any(not node.member and node.uid not in last.index for node in ordered),
        notice=notice,
        host_seat=next((rank + 1 for rank, node in enumerate(ordered + serving) if node.hosts_daemon), 0),
    )
    watermark = replace(job.watermark, round=number, round_uid=round_.uid, group_size=len(round_.index))
    cause = last.cause if last is not None else None
    job = replace(
        job, round=round_, last_cause=cause, watermark=watermark, enough_at=None, short_at=None, waiting_at=None
    )
    commands = to_continue(or_entry(node.command, node.entry) for node in ordered)
    return recompute(replace(job, commands=commands, lineup=_lineup(job, ordered, last), lost_at=None, notice=""), now)


def _lineup(job: Job, ordered: list[Node], last: Round | None) -> lineup.Lineup:
    """Return the job's lineup after it has sealed a round of the nodes `ordered`. A first round fixes the roles, and a
    larger round extends the role of each group rank."""
    is_first = last is None or not all(seat.slots for seat in last.seats)  # or a new daemon lacks some of its seats
    if is_first and not job.lineup.roles and not job.spec.segment_size:
        return lineup.with_roles(job.lineup, [(node.spec.role, or_entry(node.command, node.entry)) for node in ordered])
    has_grown = 0 < len(job.lineup.places) < len(ordered)
    return replace(job.lineup, places=tuple(node.spec.role for node in ordered)) if has_grown else job.lineup


def started_until_at(job: Job) -> float | None:
    """Return until when the first round waits for launchers that `srun` has started, and that have not arrived or are
    not ready yet. None: it does not wait for any.

    Rule "Started nodes": The first round waits up to ten minutes for the launchers that `srun` has started, unless the
    user has set the last call.
    Why: A trainer keeps the global batch of its first round.
    Checked in tests/daemon/unit/core/rescue/test_awaited.py.
    """
    if job.round is not None or not job.started_nodes:
        return None
    if job.enough_at is None or not _OF_LAST_CALL.isdisjoint(job.spec.given):
        return None
    limit_at = job.enough_at + STARTED_S
    services = sum(counts.usable for part, counts in job.parts.items() if part.is_service)
    if job.arrivals - services < job.started_nodes:
        return limit_at
    return min(limit_at, job.last_arrival_at + job.spec.timing.last_call_max_s) if job.counts.unready else None


def note_started(job: Job, count: int) -> Job:
    """Remember the greatest number of launchers that a node says its scheduler has started."""
    return replace(job, started_nodes=count) if count > job.started_nodes else job
