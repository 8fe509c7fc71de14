"""If a change of a job takes long to store, the nodes of the job get this time again (Slow write).

Until the write has ended, no node receives the change, and no report is applied.
"""

from __future__ import annotations

from msgspec.structs import replace

from rendezvousd.core.job import Job
from rendezvousd.core.round import Round

SLOW_S = 1.0  # a usual write takes some milliseconds


def extend_waits(job: Job, took_s: float) -> Job:
    """If storing the job took SLOW_S or longer, move the deadlines of its nodes, of its agreed stop and of its hang
    check later by `took_s`.

    Rule "Slow write": If a change of a job takes longer than a second to store, all waits for the job's nodes are
    extended by this time.
    Why: Until then no node receives the change, and no report is applied.
    Checked in tests/daemon/unit/core/persistence/test_slow_write.py.
    """
    if took_s < SLOW_S:
        return job
    nodes = job.nodes.mutate()
    for uid, node in job.nodes.items():
        if node.due_at is not None:
            nodes[uid] = replace(node, due_at=node.due_at + took_s)
    return replace(job, nodes=nodes.finish(), round=None if job.round is None else _extended(job.round, took_s))


def _extended(round_: Round, by_s: float) -> Round:
    stop, check = round_.stop, round_.hang_check
    if stop is not None:
        stop = replace(stop, until_at=stop.until_at + by_s)
    if check.due_at is not None:
        check = replace(check, due_at=check.due_at + by_s)
    return replace(round_, stop=stop, hang_check=check)
