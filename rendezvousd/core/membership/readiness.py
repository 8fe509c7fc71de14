"""Which services of a round are not ready yet, and what they have printed. See membership.services."""

from __future__ import annotations

from collections.abc import Iterator

from rendezvousd.common.durations import age_text
from rendezvousd.common.services import ServiceState
from rendezvousd.core.job import Job
from rendezvousd.core.membership.state import Seat
from rendezvousd.core.round import Round


def state_of(job: Job, round_: Round, seat: Seat) -> ServiceState:
    """Return whether the service in `seat` is ready in `round_`, and what it has printed. A report about another round
    shows only whether it has a check."""
    node = job.nodes.get(seat.uid)
    state = None if node is None else node.service
    if state is None:
        return ServiceState()
    return state if state.round == round_.number else ServiceState(has_check=state.has_check)


def unready(job: Job, round_: Round) -> Iterator[Seat]:
    """Yield the seats of the services that have not passed their `--ready-command`, for which the trainers wait. So is
    one that has not reported to this daemon yet, because it may have such a check."""
    for seat in round_.services:
        state = state_of(job, round_, seat)
        node = job.nodes.get(seat.uid)
        if (state.has_check and not state.is_ready) or (node is not None and node.inherited):
            yield seat


def is_awaited(job: Job) -> bool:
    """Return whether the trainers of the running round wait for a service to be ready."""
    return job.running is not None and any(unready(job, job.running))


def awaited(job: Job) -> str:
    """Describe the first service that the trainers of the running round wait for, with its age and its last line.
    Empty: all are ready."""
    round_ = job.running
    if round_ is None or not (seats := list(unready(job, round_))):
        return ""
    state = state_of(job, round_, seats[0])
    others = f" (and {len(seats) - 1} more)" if len(seats) > 1 else ""
    age = f", which started {age_text(state.age_s)} ago" if state.round else ""
    last_line = f"; its last line: {state.last_line}" if state.last_line else ""
    return f"{named(seats[0])}{others}{age}{last_line}"


def named(seat: Seat) -> str:
    return f"service {seat.role} on {seat.name}"
