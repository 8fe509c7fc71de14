"""What a job without a running round waits for, and until when (Members first, No overlap, Full last call)."""

from __future__ import annotations

import enum

from msgspec import Struct

from rendezvousd.core.job import Job
from rendezvousd.core.membership import ending, recover, sealing, worker_lease
from rendezvousd.core.settings import Timing


class WaitsFor(enum.Enum):
    """The reasons of a wait. If several hold, the first one counts."""

    DAEMON = "recovery of the daemon"
    STOPPING = "workers to stop"
    LOST_NODES = "lost nodes to return"
    NODES = "more nodes"
    OUTAGE = "the next try in an outage"
    READY = "nodes to be ready"
    WORKER_LEASE = "the end of a worker lease"
    ROOT_CAUSE = "the root cause of the last round"
    LAST_CALL = "the last call"


class Wait(Struct, frozen=True, gc=False):
    reason: WaitsFor
    # When the job goes on or fails without another event, which may be by a later reason that also holds. None: it
    # waits only for single nodes, each with its own `due_at`, or its round is due at once. The policy for failures
    # may end the job earlier.
    until_at: float | None


def wait_of(job: Job, awaited_until_at: float | None) -> Wait | None:
    """Return what keeps the job from its next round. None: it has ended, or a round runs. `awaited_until_at`: no round
    that is not full is sealed before this instant; None: no node is awaited.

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
    if job.ending is None and job.recovering is not None:
        return Wait(WaitsFor.DAEMON, recover.due_at(job))
    if not job.gathering:
        return None
    fails_at = ending.too_few_due_at(job)
    lacks_offers = job.enough_at is None
    if job.counts.busy:
        reason = WaitsFor.STOPPING
    elif job.hold_until_at is not None:
        reason = WaitsFor.LOST_NODES
    elif lacks_offers and fails_at is not None:
        reason = WaitsFor.NODES
    elif job.retry_at is not None:
        reason = WaitsFor.OUTAGE
    elif lacks_offers or _awaits_member(job):
        reason = WaitsFor.READY
    elif job.unreachable_waits:
        reason = WaitsFor.WORKER_LEASE
    elif job.cause_open:
        reason = WaitsFor.ROOT_CAUSE
    else:
        return Wait(WaitsFor.LAST_CALL, _seal_due_at(job, awaited_until_at))
    return Wait(reason, fails_at or job.hold_until_at or job.retry_at or worker_lease.due_at(job))


def is_over(job: Job, wait: Wait | None, now: float) -> bool:
    """Return whether the next round must be sealed now: only the last call is left, and that is over, or the round is
    full."""
    if wait is None or wait.reason is not WaitsFor.LAST_CALL:
        return False
    return wait.until_at is None or now >= wait.until_at or sealing.ready(job) >= sealing.largest(job)


def _awaits_member(job: Job) -> bool:
    return any(counts.members_ready < counts.members for counts in (job.counts, *job.parts.values()))


def _seal_due_at(job: Job, awaited_until_at: float | None) -> float | None:
    """Return when the next round is sealed although it is not full. None: it has no last call. A first round has one,
    and so has one with fewer than `min_nodes` survivors, or with an awaited node."""
    if job.round is not None and job.counts.members >= job.spec.min_nodes and awaited_until_at is None:
        return None
    due_at = max(_last_call_ends_at(job), awaited_until_at or 0.0)
    return job.expects_until_at if expects_survivors(job, due_at) else due_at


def expects_survivors(job: Job, now: float) -> bool:
    """Return whether the first round of a job on a restarted daemon waits until `job.expects_until_at`, because the
    missing nodes may still train in a round of the earlier daemon."""
    return job.watermark.round == 0 and now < job.expects_until_at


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
