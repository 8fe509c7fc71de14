"""Which nodes of a job need a look although they may train."""

from __future__ import annotations

from rendezvousd.core.diagnosis import alerts
from rendezvousd.core.diagnosis.slow_ranks import NAMED_AFTER
from rendezvousd.core.job import Job


def oddities(job: Job) -> dict[str, str]:
    """Return by node uid a text for people about each node that needs a look: it differs from the others, has a slow
    rank or other weights, or its host is suspected."""
    found = {uid: [text] for uid, text in job.diagnosis.odd.items()}
    if (round_ := job.running) is not None:
        known = alerts.of_round(job)
        slow = sorted(rank for rank, windows in known.slow_ranks.items() if windows >= NAMED_AFTER)
        for ranks, what in ((slow, "is slow"), (known.odd_replicas, "has other weights than its replicas")):
            for uid, rank in {alerts.seat_of(round_, it).uid: it for it in reversed(ranks)}.items():
                found.setdefault(uid, []).append(f"rank {rank} {what}")
    for node in job.nodes.values() if job.failures.hosts.cases else ():
        if (case := job.case_of(node)) is not None:
            found.setdefault(node.uid, []).append(case.verdict.text)
    return {uid: "; ".join(texts) for uid, texts in found.items()}
