"""What a daemon's explanation of a job is about. Code decides by this, because the wording may change."""

from __future__ import annotations

import enum


class About(enum.Enum):
    """The values are those of `explain_kind` in the protocol."""

    OTHER = "other"
    ROUTINE = "routine"  # workers stop, or nodes get ready
    HEALTH_CHECKS = "health-checks"  # only in the view of a job; for a node it is routine
    AWAITS_SERVICE = "awaits-service"  # only in the view of a job: a round runs, and a service is not ready
    ALL_LOST = "all-lost"  # all nodes were lost, and may return
    OUTAGE = "outage"
    ALONE = "alone"  # one node waits for others
    NO_SEGMENT = "no-segment"  # nodes have joined that fill no segment
    KEEPS_BATCH = "keeps-batch"  # the nodes that are left would change the training
    LACKS_PART = "lacks-part"  # a role or a service is missing
    NO_ROOM = "no-room"  # this node is a spare of a running round
    BEHIND_JOB = "behind-job"  # this node waits until the nodes of another job with its run id are gone
    OWN_UNFIT = "own-unfit"  # a round runs, and this node is unfit
    OTHER_USER = "other-user"  # only in the view of a job, which then has only its state


def about(kind: str) -> About:
    """Return the meaning of an `explain_kind`."""
    return next((known for known in About if known.value == kind), About.OTHER)


def not_yours(run_id: str) -> str:
    """Return why a user may not read or control this job."""
    return f"job {run_id!r} belongs to another user: ask as that user or as root, or share the job with a token"
