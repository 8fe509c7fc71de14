"""Which evidence names the root cause of a broken round (Precedence).

This is the only place where a cause replaces another.
"""

from __future__ import annotations

from msgspec.structs import replace

from rendezvousd.core.diagnosis import service_output, timeouts
from rendezvousd.core.failures import bad_numbers, health, peers
from rendezvousd.core.job import Job

# From the weakest evidence to the strongest. Each row sees the causes that the rows above it have left.
PRECEDENCE = (
    timeouts.examine,  # a worker that has not entered a collective explains those that have timed out in it
    health.examine,  # a proven fault of the hardware explains a failure, and a hang that the row above has found
    bad_numbers.examine,  # a refused update explains the secondary failures that no row above has explained
    peers.examine,  # a broken link explains a hang, or failures that are all secondary
    service_output.examine,  # it only adds the state of the services to the text, so it comes last
)


def choose_root_cause(job: Job, now: float) -> Job:
    """Put the root cause first in `job.round.causes`, once all members have ended and until the cause is fixed.

    Rule "Precedence": The earliest failure is the root cause, unless a row of PRECEDENCE explains it better. For
    example, ranks 0 to 2 time out in an all-reduce. `timeouts` blames rank 3, which has not entered it. The health
    check of its node then finds a GPU that has fallen off the bus, so `health` blames that node's hardware.
    Why: The worker that fails first is often a victim, and only the ends of all members show that.
    Checked in tests/daemon/unit/core/failures/test_health.py.
    """
    if job.round is None or job.ending is not None or not job.cause_open or not job.round.has_ended:
        return job
    for examine in PRECEDENCE:
        assert job.round is not None
        job, causes = examine(job, job.round, now)
        if causes is not None and job.round is not None:
            job = replace(job, round=replace(job.round, causes=causes))
    return job
