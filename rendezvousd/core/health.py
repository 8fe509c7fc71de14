"""Which of the checks that a node has failed make it unfit."""

from __future__ import annotations

from rendezvousd.common.model import Health

# The checks of a launcher itself. A platform that they misread fails them on all its nodes. Launchers after 0.3
# report only "gpu" as a finding.
BUILT_IN = frozenset(("gpu", "nvlink", "infiniband", "memory"))
# A node fails these because its workers have failed, not the other way round.
CONSEQUENCES = frozenset(("memory", "exit"))


def unfit(health: Health | None, distrusted: frozenset[str]) -> str:
    """Return why a node gets no seat. Empty: it is fit.

    Rule "Health gate": A node with a proven fault of one of the job's GPUs gets no seat until it passes its checks.
    Why: A broken GPU would fail one round after the other.
    Checked in tests/unit/test_rules_health.py.
    """
    if health is None or not health.findings:
        return ""
    return "; ".join(it.text for it in health.findings if it.check not in distrusted)
