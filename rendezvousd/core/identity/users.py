"""Who may do what on a daemon without a token (Own jobs)."""

from __future__ import annotations

from collections.abc import Container

from msgspec import Struct
from msgspec.structs import replace

from rendezvousd.core.job import Job
from rendezvousd.core.membership.node import NodeReport

NOBODY = -1  # the user of a local connection that has no single owner, such as one that was closed


class Caller(Struct, frozen=True):
    """The user of a connection."""

    uid: int | None = None  # None: unknown, as for another host
    is_admin: bool = False  # the daemon's user or root

    def owns(self, users: Container[int]) -> bool:
        """Return whether this caller may read and control a job with these users.

        Rule "Own jobs": Without a token, a job belongs to the users of its nodes, to the daemon's user and to root.
        Other users of the host see only its state, and do not join it. Users of other hosts are unknown, and may join.
        Why: torchrun gives other users no logs, stacks or controls.
        Checked in tests/daemon/unit/core/identity/test_users.py.
        """
        return self.is_admin or self.uid in users


TRUSTED = Caller(is_admin=True)  # each caller, if a token or --insecure decides


def is_other_user(job: Job, report: NodeReport) -> bool:
    """Return whether the reporting node may not join, because the job belongs to other users of the daemon's host. A
    job without users is from a daemon that did not know them, and is open to all."""
    if report.user is None or report.is_admin or not job.identity.users or report.user in job.identity.users:
        return False
    return not is_member(job, report)


def is_member(job: Job, report: NodeReport) -> bool:
    """Return whether a daemon has admitted this node before. Other users cannot learn the uids that show it."""
    ours, theirs = job.watermark, report.watermark
    return report.uid in job.nodes or (theirs.job_uid, theirs.round_uid) == (job.uid, ours.round_uid)


def with_user(job: Job, report: NodeReport) -> Job:
    """Add the operating system's user of an admitted node to `job.identity.users`, who own the job."""
    return (
        job
        if report.user is None or report.user in job.identity.users
        else replace(job, identity=replace(job.identity, users=(*job.identity.users, report.user)))
    )


def taken(run_id: str) -> str:
    """Return the error text for a node whose run id belongs to another user's job."""
    return f"job {run_id!r} belongs to another user: choose another --rdzv-id; to share one job, use a token"
