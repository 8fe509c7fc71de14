"""What a node knows of its own health. `rdzv.node.agent.failures.gate` changes it."""

from __future__ import annotations

from msgspec import Struct, field

from rdzv.node.agent.failures.hardware import Baseline
from rendezvousd.common.model import Finding

EXIT = "exit"  # the check that all killed workers are reaped


class Gate(Struct, frozen=True, kw_only=True):
    """The state of the health checks that a node runs before it offers itself: their last result, and the one that
    runs."""

    baseline: Baseline = field(default_factory=Baseline)
    failed: tuple[Finding, ...] = ()
    findings: tuple[Finding, ...] = ()  # those of them that make the node unfit
    doubts: tuple[str, ...] = ()  # what makes the node degraded
    warnings: tuple[str, ...] = ()
    event: str = ""  # as in Health
    is_fault: bool = False
    domain: str = ""
    after: str = ""  # the last round of this node when the checks began
    is_known: bool = False  # a check has ended since then
    is_seated: bool = False  # no check is wanted
    number: int = 0  # of the last check that has begun
    is_running: bool = False
    pending: tuple[Finding, ...] = ()  # of the check that runs
    pending_warnings: tuple[str, ...] = ()
    again_at: float = 0.0
    freeing: tuple[float, int] | None = None  # since when it waits for memory of old workers, and the bytes left
    unreaped: int = 0  # processes that were killed, and have not ended


def unreaped(count: int) -> Finding:
    """Return the finding for processes that the kernel has not ended. They may hold memory of a GPU."""
    what = "1 killed process has" if count == 1 else f"{count} killed processes have"
    return Finding(check=EXIT, text=f"{what} not ended yet")
