"""When the next round is sealed (Members first, No overlap, Started nodes)."""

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
from rendezvousd.core.settings import Timing

STARTED_S = 600.0  # a cold node may need minutes to import its image
_OF_LAST_CALL = frozenset({"last_call_s", "last_call_max_s"})


def ready(job: Job) -> int:
    """Return how many nodes the next round would have if it were sealed now."""
    return min(largest(job), shape.seatable(job))


def largest(job: Job) -> int:
    """Return the size of a full round, which is sealed without a last call."""
    return shape.fit(job, job.spec.wanted_nodes) if job.round_sizes else job.spec.wanted_nodes


def has_last_call(job: Job, awaited_until_at: float | None) -> bool:
    """Return whether the next round waits a little for more nodes although it has enough. A first round does, one with
    fewer than `min_nodes` survivors, and one for which `awaited_until_at` is set."""
    return job.round is None or job.counts.members < job.spec.min_nodes or awaited_until_at is not None


def blocked(job: Job) -> bool:
    """Return whether the next round waits for something else than the last call: enough nodes, the root cause, the end
    of old workers (also on unreachable nodes), a member, the return of lost nodes, or a pause in an outage.

    Rule "Members first": The seats of the next round belong to the surviving members. A newcomer gets a seat only if a
    member gave it up, or is degraded.
    Why: A fast newcomer must not push out a node that has been training.
    Checked in tests/daemon/unit/core/membership/test_sealing.py.

    Rule "No overlap": No round is sealed while an attached node reports workers that act in an earlier round.
    Why: Two workers with one rank would write to the same files.
    Checked in tests/daemon/unit/core/membership/test_sealing.py.

    For example, a worker on node a fails. Nodes b and c stop their workers and offer again, and a spare is ready too.
    The round still waits until a has offered again, or has given up its seat.
    """
    return (
        job.recovering is not None
        or job.enough_at is None
        or job.cause_open
        or job.hold_until_at is not None
        or job.retry_at is not None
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
    """Return whether the first round of a job on a restarted daemon waits until `job.expects_until_at`, because the
    missing nodes may still train in a round of the earlier daemon."""
    return job.watermark.round == 0 and now < job.expects_until_at


def seal_due_at(job: Job, awaited_until_at: float | None) -> float | None:
    """Return when the next round is sealed although it is not full, which is the end of its last call. None: it has no
    last call, or is `blocked`. `awaited_until_at`: no such round is sealed before this instant; None: no node is
    awaited."""
    if not job.gathering or blocked(job) or not has_last_call(job, awaited_until_at):
        return None
    due_at = max(_last_call_ends_at(job), awaited_until_at or 0.0)
    return job.expects_until_at if expects_survivors(job, due_at) else due_at


def _last_call_ends_at(job: Job) -> float:
    assert job.enough_at is not None
    timing = job.spec.timing
    cap_at = job.enough_at + timing.last_call_max_s
    if job.counts.unready or _expects_more(job):
        return cap_at  # an admitted node that is not ready yet is waited for until the limit
    return min(cap_at, max(job.last_arrival_at, job.enough_at - timing.last_call_s) + timing.last_call_s)


def _expects_more(job: Job) -> bool:
    """Return whether further nodes may come for the first round.

    Rule "Full last call": The first round of a range waits for the longest last call, unless all nodes that can come
    are there, or the user has set the last call.
    Why: A node that comes later stops the workers, and the first lines of the script run twice.
    Checked in tests/daemon/unit/core/failures/test_no_tolerance.py.
    """
    is_default = "last_call_s" not in job.spec.given and job.spec.timing.last_call_s == Timing().last_call_s
    return job.round is None and is_default and job.counts.usable < job.expected_nodes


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


def is_due(job: Job, awaited_until_at: float | None, now: float) -> bool:
    """Return whether the next round must be sealed now: nothing blocks it, and it is full or its last call is over."""
    if not job.gathering or blocked(job):
        return False
    if not has_last_call(job, awaited_until_at) or ready(job) >= largest(job):
        return True
    due_at = seal_due_at(job, awaited_until_at)
    return due_at is not None and now >= due_at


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
