"""Let a live job replace the dead predecessor that a snapshot of etcd has brought back (Restore).

The uid of a job ends with the backend's revision at its beginning. Nodes report the uid, so the order of two jobs is
known even if the record of the later one is gone.
"""

from __future__ import annotations

import re

from rendezvousd.common.model import JobUid
from rendezvousd.core.job import Job
from rendezvousd.core.membership.node import NodeReport


def new_uid(random: str, revision: int, replaced: Job | None) -> JobUid:
    """Return the uid for a new job: `random`, followed by the backend's `revision`, by which two jobs can be ordered.
    Revisions go back when etcd is restored, so the number is always greater than that of the job `replaced`."""
    return JobUid(f"{random}-{max(revision, 0 if replaced is None else _began(replaced.uid) + 1):x}")


def is_outdated(job: Job, report: NodeReport) -> bool:
    """Return whether the stored `job` is a dead predecessor that a restored snapshot of etcd has brought back: the
    reporting node belongs to a later job, and no node of this one has shown that it is alive.

    Rule "Restore": A stored job without a live node yields to a node of a job that began at a later revision of etcd.
    Why: A snapshot can bring back the dead predecessor of a live job.
    Checked in tests/daemon/wire/test_etcd_trouble.py.

    For example, etcd is restored to yesterday, when an earlier job had this run id. The first node of today's job
    replaces that record.
    """
    if job.timed or _began(report.watermark.job_uid) <= _began(job.uid):
        return False
    return not any(node.offer or (node.worker_group and node.worker_group.assignment) for node in job.nodes.values())


def _began(uid: str) -> int:
    found = re.fullmatch(r"[0-9a-f]{16}-([0-9a-f]{1,16})", uid)
    return int(found[1], 16) if found else 0
