"""What operators may change of a job (Steer)."""

from __future__ import annotations

from msgspec.structs import replace

from rendezvousd.core.events import OptionsChanged
from rendezvousd.core.job import Job
from rendezvousd.core.membership.admit import nnodes
from rendezvousd.core.membership.breaking import give_up_surplus
from rendezvousd.core.membership.cause import Cause, CauseKind
from rendezvousd.core.scaling import decisions
from rendezvousd.core.scaling.drains import want
from rendezvousd.core.scaling.resize import has_surplus
from rendezvousd.core.scaling.state import GrowthBackoff


def change_options(job: Job, event: OptionsChanged, now: float) -> Job:
    """Set the sizes and the `max_restarts` of `event` in `job.spec`, for an operator. The original options stay in
    `job.submitted`. If the running round now has too many nodes, resize.py makes its last ones spares.

    Rule "Steer": An operator may change `--nnodes` and `--max-restarts` of a live job. New nodes are still compared
    with the options that the job was submitted with. If a round has too many nodes, its last ones become spares.
    Why: The launch scripts of a job cannot be changed while it runs.
    Checked in tests/daemon/unit/core/scaling/test_steering.py.
    """
    submitted = job.submitted if job.submitted is not None else job.spec
    spec = replace(
        job.spec,
        min_nodes=event.min_nodes,
        max_nodes=event.max_nodes,
        max_restarts=event.max_restarts,
        target_nodes=event.target_nodes,
        scale_grace_s=event.scale_grace_s,
    )
    if event.target_nodes not in (0, job.spec.target_nodes):  # the operator wants this now
        waiting_at = None if job.waiting_at is None else now
        job = replace(
            job,
            waiting_at=waiting_at,
            scaling=replace(job.scaling, backoff=GrowthBackoff(short_rounds=job.scaling.backoff.short_rounds)),
        )
    if event.same_training is not None:
        job = decisions.note_same_training(job, is_on=event.same_training)
    job = decisions.note_options(replace(job, spec=spec, submitted=submitted, nodes_max=0))
    if job.running is None or not has_surplus(job):
        return give_up_surplus(job, now)
    if job.running.stop is not None and spec.scale_grace_s > 0:  # this grace may end sooner
        return want(job, Cause(kind=CauseKind.OPERATOR, at=now, text=describe(event)), spec.scale_grace_s, now)
    return replace(job, scaling=replace(job.scaling, steered=describe(event)))


def describe(event: OptionsChanged) -> str:
    """Return a line for people that says which operator has set which options of the job, and why."""
    target = f", a target of {event.target_nodes} nodes" if event.target_nodes else ""
    nodes = nnodes(event.min_nodes, event.max_nodes)
    text = f"{event.by} set --nnodes={nodes}{target} and --max-restarts={event.max_restarts}"
    if event.same_training is not None:
        text = f"{event.by} set same_training={event.same_training:d}"
    return f"{text}: {event.reason}" if event.reason else text
