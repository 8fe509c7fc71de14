"""Let in nodes that wait while a round runs (Grow, Growth back-off)."""

from __future__ import annotations

from msgspec.structs import replace

from rendezvousd.common.model import Grow
from rendezvousd.core.job import Job
from rendezvousd.core.membership import shape
from rendezvousd.core.membership.cause import CauseKind
from rendezvousd.core.round import Round
from rendezvousd.core.scaling.state import GrowthBackoff

# Breaks that do not mean that a round was unhealthy.
DELIBERATE = (CauseKind.GROWTH, CauseKind.OPERATOR, CauseKind.RESTART_REQUESTED)
GUEST_S = 30.0  # a node that is lost this soon after a growth has hardly trained


def growth_due_at(job: Job) -> float | None:
    """Return when the running round is broken to let waiting nodes in, or None if it is not.

    Rule "Grow": Nodes that wait while a round runs are let in after a delay without another arrival.
    Why: Ten nodes that arrive together then cost one restart.
    Checked in tests/daemon/unit/core/scaling/test_growth.py.

    A round that breaks lets in all nodes that wait. When one member has finished, no more are let in.

    For example, with a delay of 5 s, nodes arrive at 0, 2 and 4 s. The round breaks once, at 9 s.
    """
    round_, spec = job.running, job.spec
    if round_ is None or job.waiting_at is None or spec.grow is Grow.NEVER or not has_room(job):
        return None
    if round_.stop is not None:  # its workers save their state, and the next round lets the nodes in
        return None
    if shape.is_short(job):  # no round could follow, as after an operator has raised the minimum
        return None
    replaces = len(round_.seats) < job.scaling.full_size
    allowed_at = round_.sealed_at + (0.0 if replaces else job.scaling.backoff.required_s)
    if spec.target_nodes:
        return max(job.waiting_at + (0.0 if missing(job) == 0 else spec.timing.join_s), allowed_at)
    due_at = job.waiting_at
    if job.counts.returning and not job.counts.getting_ready:  # the restarts limit how often this happens
        return due_at
    if spec.grow is not Grow.NOW:
        quiet_at = max(job.last_arrival_at, job.waiting_at) + spec.timing.growth_delay_s
        due_at = min(quiet_at, job.waiting_at + spec.timing.growth_delay_max_s)
    return due_at if replaces else max(due_at, allowed_at, _backed_off_until(job, job.waiting_at))


def missing(job: Job) -> int:
    """Return how many nodes must still arrive until the running round can grow to the size that an operator wants.
    Those that are there wait for them, so that one change of the size costs one restart."""
    assert job.running is not None
    return max(0, job.spec.target_nodes - len(job.running.seats) - joining(job))


def _backed_off_until(job: Job, waiting_at: float) -> float:
    """Return the earliest instant at which the growth back-off lets in nodes that have waited since `waiting_at`.

    They wait twice as long as the nodes before them, but not beyond the growth back-off window after the last
    admission.
    """
    backoff, timing = job.scaling.backoff, job.spec.timing
    if backoff.admitted_at is None:
        return waiting_at
    wait_s = min(2 * backoff.waited_s, timing.growth_backoff_max_s)
    return min(waiting_at + wait_s, backoff.admitted_at + timing.growth_backoff_window_s)


def backs_off(job: Job) -> bool:
    """Return whether the growth back-off delays the waiting nodes."""
    due_at = growth_due_at(job)
    backoff = replace(job.scaling.backoff, required_s=0.0, admitted_at=None)
    return due_at is not None and due_at != growth_due_at(replace(job, scaling=replace(job.scaling, backoff=backoff)))


def admit_waiting(job: Job, now: float) -> Job:
    """Record in the growth back-off that the round is broken at `now` to let nodes in, and how long they have waited.
    The next newcomers wait twice as long."""
    assert job.waiting_at is not None
    return replace(
        job,
        scaling=replace(
            job.scaling, backoff=replace(job.scaling.backoff, admitted_at=now, waited_s=now - job.waiting_at)
        ),
    )


def has_room(job: Job) -> bool:
    """Return whether the running round has room for more nodes. It has none once a member has succeeded."""
    round_ = job.running
    return round_ is not None and len(round_.seats) < job.spec.wanted_nodes and round_.done == 0


def joining(job: Job) -> int:
    """Return by how many nodes the running round would grow if it were formed again now. Waiting nodes that do not fit
    its node multiple, segments or roles do not count."""
    assert job.running is not None
    if job.round_sizes or job.lineup.places:
        return max(0, shape.fit(job, min(job.spec.wanted_nodes, shape.seatable(job))) - len(job.running.seats))
    if job.spec.unit == 1 or not job.counts.newcomers_ready:
        return job.counts.newcomers_ready
    return max(0, shape.seatable(job) - len(job.running.seats))


def note_waiting(job: Job, now: float) -> Job:
    """Set `job.waiting_at` when ready nodes first could enlarge the running round, and clear it when none can. The
    growth delay counts from that instant."""
    job = _note_loss(job)
    waits = job.running is not None and joining(job) > 0
    if waits == (job.waiting_at is not None):
        return job
    return replace(job, waiting_at=now if waits else None)


def _note_loss(job: Job) -> Job:
    """After a round has broken because a node was lost or left, remember its size in `job.scaling.full_size`. Later
    rounds grow back to that size without the growth back-off.

    Rule "Lost places": The growth back-off does not delay nodes that take the places of lost ones. A node that is lost
    soon after its own admission leaves no such place.
    Why: The back-off is for nodes that come and go, and the job would run at a part of its size for minutes.
    Checked in tests/daemon/unit/core/scaling/test_growth.py.

    For example, a round of 8 nodes loses one, and goes on with 7. Its replacement waits only for the growth delay.
    """
    round_ = job.round
    if round_ is None or round_.broken_at is None or round_.cause is None or not round_.final:
        return job
    is_loss = round_.cause.kind in (CauseKind.NODE_LOST, CauseKind.NODE_LEFT)
    is_guest = round_.admitted and round_.broken_at - round_.sealed_at < GUEST_S
    if len(round_.seats) < job.scaling.full_size:
        return job
    full_size = len(round_.seats) if is_loss and not is_guest else 0
    return (
        job if full_size == job.scaling.full_size else replace(job, scaling=replace(job.scaling, full_size=full_size))
    )


def backoff_after(job: Job, round_: Round) -> GrowthBackoff:
    """Return the growth back-off after `round_` broke: how long the next round must run before it is broken for growth,
    and the count of short rounds. The root cause must be known.

    Rule "Growth back-off": Nodes that arrive one by one wait twice as long each time.
    Why: Growth must not prevent progress.
    Checked in tests/daemon/unit/core/scaling/test_growth.py.

    For example, a round fails 20 s after it has let nodes in. The next round then runs for at least 40 s before it
    grows.
    """
    assert round_.broken_at is not None
    timing, backoff = job.spec.timing, job.scaling.backoff
    ran_s = round_.broken_at - round_.sealed_at
    deliberate = round_.cause is not None and round_.cause.kind in DELIBERATE
    required_s = backoff.required_s
    if ran_s >= required_s + timing.growth_backoff_reset_s:  # the time that it had to run before growth does not count
        required_s = 0.0
    elif round_.admitted and not deliberate and ran_s < timing.growth_backoff_window_s:
        required_s = min(2 * max(ran_s, required_s, timing.growth_delay_s), timing.growth_backoff_reset_s)
    short = backoff.short_rounds + (not deliberate) if ran_s < timing.short_round_s else 0
    return replace(backoff, required_s=required_s, short_rounds=short)
