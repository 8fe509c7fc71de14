"""Pass what is new in a node's alerts and vitals to their rules (Alert, Quiet, Idle job, Slow rank, Odd replica)."""

from __future__ import annotations

from rendezvousd.common.alert_kinds import AT_RISK
from rendezvousd.core.diagnosis import alerts, hang_checks, quiet, slow_ranks, stalls
from rendezvousd.core.diagnosis.state import StallState
from rendezvousd.core.failures import bad_numbers
from rendezvousd.core.job import Job
from rendezvousd.core.membership.node import Node
from rendezvousd.core.work import Work

_NOTHING = Work()


def apply(job: Job, node: Node, before: Work | None, now: float) -> Job:
    """Give the new alerts and measurements in `node.work` to the rules that evaluate them, such as those for stalls and
    slow ranks. `before`: the node's previous work."""
    work, before = node.work or _NOTHING, before or _NOTHING
    if work.for_diagnosis.alerts:
        raised = [it for it in work.for_diagnosis.alerts if it not in before.for_diagnosis.alerts]
        job = bad_numbers.note_alerts(alerts.adopt(job, raised), raised)
    new, old, round_, group = work.for_diagnosis.vitals, before.for_diagnosis.vitals, job.running, node.worker_group
    if new == old or round_ is None or not node.member or group is None or group.round_uid != round_.uid:
        return job
    if new.has_chaos and not old.has_chaos:
        job = alerts.measured(job, has_chaos=True)
    if node.spec.is_service:
        return job
    if new.quiet != old.quiet:
        job = quiet.note(job, node, new.quiet)
        job = hang_checks.request(job, now) if alerts.of_round(job).wants_places else job
    if new.stall != old.stall:
        job = stalls.note(job, round_, node, new.stall, now)
        job = hang_checks.request(job, now) if alerts.of_round(job).stall_state is StallState.FOUND else job
    if new.is_at_risk != old.is_at_risk:
        job = alerts.renew(job, AT_RISK) if new.is_at_risk else alerts.end(job, AT_RISK)
    if new.speeds and new.speeds != old.speeds:
        job = slow_ranks.note(job, round_, node, new.speeds, now)
    if new.sums and new.sums != old.sums:
        job = bad_numbers.note_sums(job, round_, node, new.sums, now)
    return job
