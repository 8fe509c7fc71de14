"""Read what a daemon or a launcher of 0.12 sends. Its sentences had what are now fields, and are frozen here."""

from __future__ import annotations

from rendezvousd.common.alert_kinds import BAD_NODE
from rendezvousd.common.vitals import CHAOS
from rendezvousd.v1 import rendezvous_pb2 as pb


def add_fields(view: pb.JobView) -> None:
    """Fill in the fields that the view of such a daemon lacks. Later daemons always set `alert_is_standing`."""
    if view.HasField("alert_is_standing"):
        return
    view.alert_is_standing = any(it.kind == BAD_NODE and _has_standing(it.text) for it in view.alerts)
    for node in view.nodes:
        node.is_suspect = _has_standing(node.oddity)
        if view.busy.startswith(f"on {node.node_name}, "):
            view.busy_node = node.node_name
    if view.phase == pb.JOB_RUNNING and ": " in view.explain:
        view.explain_detail_at = view.explain.index(": ") + 2
    cause, is_try, _ = view.break_cause.text.partition("; outage: ")
    view.tried_cause = cause if is_try else ""


def by(event: pb.JobEvent) -> str:
    """Return who has asked for this event, also if 0.12 has recorded it."""
    is_chaos = event.kind == pb.JOB_EVENT_ROUND_BROKE and " (after a fault of --chaos)" in event.text
    return event.by or (CHAOS if is_chaos else "")


def is_untested(package: pb.NotPreloaded) -> bool:
    return package.is_untested if package.HasField("is_untested") else "--learn-packages" in package.reason


def _has_standing(text: str) -> bool:
    return "is bad:" in text or "may be bad:" in text
