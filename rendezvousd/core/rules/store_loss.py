"""End a job whose own store has lost its keys (Lost store)."""

from __future__ import annotations

from rendezvousd.common.exit_codes import DO_NOT_RUN_AGAIN
from rendezvousd.common.model import Outcome
from rendezvousd.core.model import Cause, CauseKind, Ending, Job
from rendezvousd.core.rules.root_cause import conclude

LOST = 'the daemon was restarted, and rdzv.Store(scope="job") has lost its content'


def end(job: Job, now: float) -> Job:
    """Return the job after a worker has called its lost store.

    Rule "Lost store": Nodes remember that their job's own store has had keys. If a worker calls that store at a daemon
    that lacks them, the job ends with exit code 92.
    Why: With an empty store, the next round would train its data again, and nothing would show it.
    Checked in tests/daemon/wire/test_local_backend.py.
    """
    if job.ending is not None:
        return job
    cause = Cause(kind=CauseKind.STORE_LOST, at=now, text=LOST)
    return conclude(job, Ending(outcome=Outcome.FAILED, at=now, exit_code=DO_NOT_RUN_AGAIN, cause=cause), now)
