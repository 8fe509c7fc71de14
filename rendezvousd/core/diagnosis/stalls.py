"""Say where the workers are if nothing happens on any node for long (Idle job)."""

from __future__ import annotations

from collections.abc import Sequence

from rendezvousd.common.alert_kinds import LONG_PAUSE, SERVICE_STATE, STALL, STALL_OVER, WAIT
from rendezvousd.common.durations import age_text
from rendezvousd.common.model import WorkerEvidence
from rendezvousd.common.vitals import Stall
from rendezvousd.core.diagnosis import alerts, quiet
from rendezvousd.core.diagnosis.hang_culprit import TRACED
from rendezvousd.core.diagnosis.state import StallState
from rendezvousd.core.job import Job
from rendezvousd.core.membership.node import Node
from rendezvousd.core.round import Round


def note(job: Job, round_: Round, node: Node, stall: Stall | None, now: float) -> Job:
    """Record that the workers of `node` show no step, output or collective (`stall`), or that this is over (None). Once
    all members report a stall, the next hang check ends with an alert.

    Rule "Idle job": If all members report a stall, one alert says where the workers are, and another one when the job
    goes on. A round without steps gets only one. No alert comes while a worker is in a debugger. No round breaks.
    If a worker still works, or waits for the terminal, a service or the compiler, the alert advises no restart.
    Why: A hang is otherwise silent until torch's timeout. While one node works, the others may rightly wait for it.
    Checked in tests/daemon/unit/core/diagnosis/test_stalls.py.
    """
    known = alerts.of_round(job)
    if stall is None:
        if known.stall_state is StallState.NAMED:
            job = alerts.add(job, STALL_OVER, f"the job goes on after a stall of {age_text(now - known.stalled_at)}")
            job = alerts.end(alerts.end(job, STALL), STALL_OVER)
        if known.stall_state in (StallState.NAMED, StallState.EXCUSED):
            job = alerts.end(alerts.end(job, WAIT), SERVICE_STATE)
        stalls = known.stalls.delete(node.uid) if node.uid in known.stalls else known.stalls
        return alerts.measured(job, stalls=stalls, stall_state=StallState.NONE)
    stalls = known.stalls.set(node.uid, stall)
    job = alerts.measured(job, stalls=stalls)
    has_stopped_work = node.uid in known.stalls and known.stalls[node.uid].works
    if has_stopped_work and known.stall_state is StallState.EXCUSED and not any(it.works for it in stalls.values()):
        return alerts.measured(alerts.end(job, WAIT), stall_state=StallState.FOUND)
    if len(stalls) < len(round_.seats) or known.stall_state is not StallState.NONE:
        return job
    if known.has_named_stall and not any(other.has_steps for other in stalls.values()):
        return job
    return alerts.measured(job, stall_state=StallState.FOUND, stalled_at=now - stall.seconds)


def name_places(job: Job, round_: Round, workers: Sequence[WorkerEvidence], now: float) -> Job:
    """After a hang check, raise the pending alert that the whole job stalls, with where each of `workers` is. No alert
    comes if a worker is in a debugger, or a long pause has been reported already."""
    known = alerts.of_round(job)
    if known.stall_state is not StallState.FOUND:
        return job
    is_debugged = any(worker.process_state == TRACED for worker in workers)
    is_named = any(alert.kind == LONG_PAUSE for alert in alerts.standing(job))
    if is_debugged or is_named:
        return alerts.measured(job, stall_state=StallState.EXCUSED)
    note = max(known.stalls.values(), key=lambda stall: (stall.has_steps, stall.note)).note
    what = f"no step, output or collective for {age_text(now - known.stalled_at)}"
    text = f"{what}: {quiet.places(round_, workers)}"
    works = any(stall.works for stall in known.stalls.values())
    if works or quiet.is_beyond_restart(workers):
        job = alerts.measured(job, stall_state=StallState.EXCUSED, has_named_stall=True)
        return alerts.add(job, WAIT, f"{text}; a worker still runs code or moves data" if works else text)
    if not any(stall.has_steps for stall in known.stalls.values()):
        note += quiet.self_test_advice(round_, workers)
    job = alerts.measured(job, stall_state=StallState.NAMED, has_named_stall=True)
    return alerts.add(job, STALL, f"{text}; {note}")
