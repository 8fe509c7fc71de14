"""Short texts of messages, for the history of a run."""

from __future__ import annotations

from typing import Any

from rendezvousd.v1 import rendezvous_pb2 as pb


def state_text(state: Any) -> str:
    parts = [f"(stream {state.stream_no})"]
    if state.HasField("worker_group"):
        worker_group = state.worker_group
        failures = f" failed {[f.rank for f in worker_group.failures]}" if worker_group.failures else ""
        trouble = " store lost" * worker_group.store_lost + " unreachable" * worker_group.master_unreachable
        phase = pb.WorkerGroupPhase.Name(worker_group.phase).lower()
        parts.append(f"{phase} {worker_group.assignment.round_uid[:6]}, {worker_group.alive} alive{failures}{trouble}")
    if state.work.rescue.state:
        parts.append(f"rescue {pb.Rescue.State.Name(state.work.rescue.state).lower()} {state.work.rescue.step}")
    if state.HasField("offer"):
        parts.append(f"offers after {state.offer.after_round_uid[:6] or 'none'}")
    if state.HasField("leaving"):
        parts.append("leaves")
    if state.outcome_seen:
        parts.append("has seen the outcome")
    return " ".join(parts)


def place_text(desired_state: Any) -> str:
    kind = desired_state.WhichOneof("status")
    what = str(kind)
    if kind == "assigned":
        seat = desired_state.assigned
        what = f"node {seat.group_rank}/{seat.group_size} of {seat.round_uid[:6]} (round {seat.round})"
    elif kind == "ended":
        what = f"ended: {pb.Outcome.Name(desired_state.ended.outcome)} may_exit={desired_state.ended.may_exit}"
    elif kind == "removed":
        what = f"removed: {desired_state.removed.reason}"
    valid = desired_state.active_round_uid[:6] or "none"
    watermark = desired_state.watermark
    return (
        f"{what}, valid {valid}, known {watermark.round} {watermark.round_uid[:6]}, restarts {watermark.restarts_used}"
        f" ({desired_state.term[:4]}.{desired_state.revision}; {desired_state.explain})"
    )
