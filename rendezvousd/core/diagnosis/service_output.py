"""Add what the services of a round have done and printed to its alerts and its root cause (Service)."""

from __future__ import annotations

from itertools import islice

from msgspec.structs import replace

from rendezvousd.common.alert_kinds import SERVICE_ENDED
from rendezvousd.core.diagnosis import alerts
from rendezvousd.core.job import Examined, Job
from rendezvousd.core.membership import readiness
from rendezvousd.core.membership.node import NodeUid
from rendezvousd.core.membership.readiness import named
from rendezvousd.core.membership.state import MembershipEnd, Seat
from rendezvousd.core.round import Round

SIDES_MAX = 3  # services that one cause describes


def note_exit(job: Job, uid: NodeUid) -> Job:
    """Raise an alert that the service on the node `uid` has exited with code 0, and that the round goes on."""
    if job.running is None or uid in job.running.ends:
        return job
    return alerts.add(job, SERVICE_ENDED, f"{named(job.running.seat_of(uid))} exited with code 0; the round goes on")


def examine(job: Job, round_: Round, _now: float) -> Examined:
    """Add to the text of a worker's failure whether each service was ready, and which errors it had printed."""
    if not round_.services:
        return job, None
    cause = round_.causes[0]
    with_errors_first = sorted(round_.services, key=lambda seat: not readiness.state_of(job, round_, seat).errors)
    sides = filter(None, (_side(job, round_, seat) for seat in with_errors_first))
    text = "".join(f"; {side}" for side in islice(sides, SIDES_MAX))
    if not cause.kind.is_failure or text in cause.text:
        return job, None
    return job, (replace(cause, text=cause.text + text), *round_.causes[1:])


def _side(job: Job, round_: Round, seat: Seat) -> str:
    """Return what the service in `seat` adds to the text of the round's root cause: whether it was ready or had exited,
    and what it had printed. Empty: nothing."""
    cause, state = round_.causes[0], readiness.state_of(job, round_, seat)
    printed = state.errors or ("" if state.is_ready else state.last_line)
    if cause.uid == seat.uid:
        is_known = cause.failure is not None and printed.rpartition(" | ")[2] in cause.failure.text
        return "" if is_known or not printed else f'it had printed "{printed}"'
    said = [f'had printed "{printed}"'] if printed else []
    if not round_.is_service(cause.uid):
        if round_.ends[seat.uid] is MembershipEnd.SUCCEEDED:
            said.insert(0, "had exited with code 0")
        elif state.has_check:
            said.insert(0, "was ready" if state.is_ready else "was not ready")
    return f"{named(seat)} {' and '.join(said)}" if said else ""
