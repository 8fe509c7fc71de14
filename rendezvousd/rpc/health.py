"""Conversion of what a node reports of its health."""

from __future__ import annotations

from rendezvousd.core.health import Finding, Health
from rendezvousd.core.model import Job, Node
from rendezvousd.rpc.convert import DURATION_MAX_S, cut
from rendezvousd.v1 import rendezvous_pb2 as pb

FINDINGS_MAX = 8
CHECK_BYTES = 64
TEXT_BYTES = 512


def read_health(health: pb.Health) -> Health:
    """Return the health of a node, with texts cut to their limits."""
    texts = {cut(it.check, CHECK_BYTES, one_line=True): it.text for it in health.findings[:FINDINGS_MAX]}
    return Health(
        findings=tuple(Finding(check, _line(text or f"it fails the check {check!r}")) for check, text in texts.items()),
        warning=_line(health.warning),
        is_checking=health.checking,
        limit_s=min(health.limit_ms / 1000, DURATION_MAX_S),
        event=_line(health.event),
        is_fault=health.fault,
        domain=_line(health.domain),
        is_degraded=health.degraded,
    )


def _line(text: str) -> str:
    return cut(text, TEXT_BYTES, one_line=True)


def why_unfit(node: Node) -> str:
    """Return why a node gets no seat, with what has happened to its GPUs in its last round. Empty: it is fit."""
    return "; ".join(filter(None, (node.unfit, node.health.event))) if node.unfit and node.health is not None else ""


def health_warning(job: Job, node: Node) -> str:
    """Return what is wrong with a node, apart from what makes it unfit."""
    if node.health is None:
        return ""
    ignored = (it.text for it in node.health.findings if it.check in job.distrusted)
    return "; ".join(filter(None, (*ignored, node.health.warning, "" if node.unfit else node.health.event)))
