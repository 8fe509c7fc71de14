"""Distinguish a proxy that resets its connections from a launcher that is killed (Reset)."""

from __future__ import annotations

from rendezvousd.core.job import Job
from rendezvousd.engine.node_leases import NodeLeases


def may_be_reset(job: Job, leases: NodeLeases, closed_at: float) -> bool:
    """Return whether a proxy may have closed the stream of this job that ended at that instant. Looks at every node.

    Rule "Reset": The end of a stream proves the end of its launcher only if another member has stayed connected, or
    enough spares for a round have. Otherwise the member is silent.
    Why: A proxy ends all streams at once while the workers train on, and without other nodes a break gains nothing.
    Checked in tests/daemon/sim/test_silence.py.
    """
    stayed = [job.nodes[row.uid] for row in leases.of(job.run_id, job.nodes) if row.has_stayed(closed_at)]
    return len(stayed) < job.spec.min_nodes and not any(node.member for node in stayed)
