"""End a job whose own store has lost its keys (Lost store)."""

from __future__ import annotations

import math

from rendezvousd.common.exit_codes import DO_NOT_RUN_AGAIN
from rendezvousd.common.model import Outcome
from rendezvousd.core.hosting.served_job import Hosting
from rendezvousd.core.job import Job
from rendezvousd.core.membership.cause import Cause, CauseKind
from rendezvousd.core.membership.ending import conclude
from rendezvousd.core.membership.state import Ending

LOST = 'the daemon was restarted, and rdzv.Store(scope="job") has lost its content'


def end(job: Job, now: float) -> Job:
    """Fail the job, because a worker has called the job's own key-value store, and a restart of the daemon has lost its
    content.

    Rule "Lost store": Nodes remember that their job's own store has had keys. If a worker calls that store at a daemon
    that lacks them, the job ends with exit code 92.
    Why: With an empty store, the next round would train its data again, and nothing would show it.
    Checked in tests/daemon/wire/test_local_backend.py.
    """
    if job.ending is not None:
        return job
    cause = Cause(kind=CauseKind.STORE_LOST, at=now, text=LOST)
    return conclude(job, Ending(outcome=Outcome.FAILED, at=now, exit_code=DO_NOT_RUN_AGAIN, cause=cause), now)


def store_kept_s(job: Job, hosting: Hosting, *, is_shared: bool) -> float:
    """Return how long after the nodes have lost their daemon a new launcher may continue the job with its store.

    A daemon keeps a silent job for a lease and the join timeout, and the local backend keeps it through an outage of
    that length. `may_return` follows. `is_shared`: etcd or a folder has the job, and each takeover restarts its timers.
    """
    if not job.scaling.decisions.has_store:
        return 0.0
    if is_shared:
        return math.inf
    timing = job.spec.timing
    return 0.0 if hosting.node else timing.lease_s + timing.join_s + timing.recovery_max_s
