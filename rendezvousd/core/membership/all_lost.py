"""Keep a job for its nodes when all of them were lost (Lost nodes).

The nodes may only be cut off from the daemon, and their workers may still train. So the job stays theirs for
`recovery_max` after the last loss. A member that returns continues it at once, and so does a launcher with the node
name of a lost member. Other nodes wait for `recovery`, and then continue the job without the lost ones.
"""

from __future__ import annotations

from msgspec.structs import replace

from rendezvousd.core.job import Job
from rendezvousd.core.membership.node import NodeUid
from rendezvousd.core.membership.state import MembershipEnd


def note_lost(job: Job, now: float) -> Job:
    """Set `job.lost_at` if the last node is gone and members were lost by silence. The job is then kept for their
    return."""
    if job.nodes or job.lost_at is not None or job.ending is not None or job.round is None:
        return job
    if not any(end is MembershipEnd.LOST for end in job.round.given_up.values()):
        return job
    return replace(job, lost_at=now)


def may_return(job: Job, now: float) -> bool:
    """Return whether all nodes of the job were lost less than `recovery_max_s` ago, so that they or their replacements
    may still continue it.

    Rule "Lost nodes": If all nodes of a job are silent or lost, the job stays theirs for a minute.
    Why: They may be cut off from the daemon only, and their workers still train.
    Checked in tests/daemon/unit/core/membership/test_lost.py.

    For example, a switch between all nodes and the daemon restarts. The nodes return with their workers, and find their
    job.
    """
    return job.lost_at is not None and now < job.lost_at + job.spec.timing.recovery_max_s


def expected(job: Job, now: float) -> bool:
    """Return whether all nodes of the job were lost less than `recovery_s` ago. A new submission with the same run id
    must wait meanwhile."""
    return job.lost_at is not None and now < job.lost_at + job.spec.timing.recovery_s


def admitted(job: Job, uid: NodeUid, name: str, now: float) -> Job:
    """Update the wait for a job's lost nodes before the node `uid` is admitted. A lost member, or a launcher with its
    `name`, ends the wait. Any other node sets `job.hold_until_at`, and gets no round before then."""
    if job.lost_at is None or job.round is None:
        return job
    if uid in job.round.index or name in _lost_names(job):
        return replace(job, lost_at=None, hold_until_at=None)
    if job.nodes or not may_return(job, now):
        return job  # the wait counts from the first node that arrived
    return replace(job, hold_until_at=now + job.spec.timing.recovery_s)


def release(job: Job, now: float) -> Job:
    """Clear `job.hold_until_at` once it has passed, so that new nodes may form a round without the lost ones."""
    if job.hold_until_at is None or now < job.hold_until_at:
        return job
    return replace(job, hold_until_at=None)


def _lost_names(job: Job) -> set[str]:
    round_ = job.round
    assert round_ is not None
    return {round_.seat_of(uid).name for uid, end in round_.given_up.items() if end is MembershipEnd.LOST}
