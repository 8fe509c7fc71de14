"""Which of the checks that a node has failed make it unfit (Health gate)."""

from __future__ import annotations

from rendezvousd.common.model import Health

# The checks of a launcher itself. A platform that they misread fails them on all its nodes.
BUILT_IN = frozenset(("gpu", "nvlink", "infiniband", "memory"))
# A node fails these because its workers have failed, not the other way round.
CONSEQUENCES = frozenset(("memory", "exit"))


def unfit(health: Health | None, distrusted: frozenset[str]) -> str:
    """Return the texts of the failed health checks that keep a node from a seat. Checks in `distrusted` are ignored.
    Empty: the node is fit.

    Rule "Health gate": A node with a proven fault of one of the job's GPUs gets no seat until it passes its checks.
    Why: A broken GPU would fail one round after the other.
    Checked in tests/daemon/unit/core/failures/test_health.py.

    No fault of a GPU makes a node unfit if the source of the script sets CUDA_VISIBLE_DEVICES or names a GPU. With
    `--no-python`, the shell script and the Python files that it names are read. NCCL's settings for ports are read from
    the environment, the script and an nccl.conf.

    NVML runs in its own process. If it does not answer within 2 s, or 10 s at its start, the node warns and goes on. A
    GPU that was lost counts as lost until it answers again. An unfit node releases NVML between its checks, so that the
    GPU can be reset.
    """
    if health is None or not health.findings:
        return ""
    return "; ".join(it.text for it in health.findings if it.check not in distrusted)
