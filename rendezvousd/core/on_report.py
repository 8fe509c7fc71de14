"""What the report of one node changes, before `machine.settle` applies the rules to the whole job.

membership/report.py has the steps of the protocol. This module calls them, and between them the other folders.
"""

from __future__ import annotations

from msgspec.structs import replace

from rendezvousd.common.exit_codes import DRAINED
from rendezvousd.common.model import RescueState
from rendezvousd.core.diagnosis import hang_checks, service_output, vitals
from rendezvousd.core.failures import bad_hosts, giving_up, late_seats, pauses, silence, unfit, verdicts
from rendezvousd.core.identity import instances
from rendezvousd.core.job import Job
from rendezvousd.core.membership import ending, member_ends, node_loss, recover, sealing, services
from rendezvousd.core.membership import report as membership
from rendezvousd.core.membership.counts import update_node
from rendezvousd.core.membership.node import Departure, KeepsWorkers, LastTask, Node, NodeReport, WorkerGroupStatus
from rendezvousd.core.membership.state import MembershipEnd
from rendezvousd.core.rescue import releases, rescued, shards, trainings
from rendezvousd.core.scaling import decisions, drains, global_batch, resize, same_training, save_requests, saves
from rendezvousd.core.settings import Limits
from rendezvousd.core.status import going_back, notifier
from rendezvousd.core.work import Work

_NO_WORK = Work()
_LAST_TASKS = {
    RescueState.ARMED: LastTask.UNDECIDED,
    RescueState.HOLDS: LastTask.RUNS,
    RescueState.WRITES: LastTask.RUNS,
}


def apply(job: Job, report: NodeReport, limits: Limits, now: float) -> Job:
    """Apply one report to its job. A report that equals the node's last one changes nothing."""
    job = silence.before_report(job, report, limits, now)
    if not membership.is_ignored(job, report):
        job = _update_node(job, services.without_traits(report), limits, now)
    job = ending.succeed_late(job, report.uid, now)
    job = decisions.adopt(job, report, limits)
    job = pauses.adopt(job, report, now)
    job = notifier.note_end(job, report)
    job = notifier.note(unfit.note(job, report.uid, now), report.uid)
    if report.work is not None and report.work.late_seat is not None:
        job = late_seats.charge(job, report.uid, limits, now)
    if report.drain is None:
        return job
    gone = Departure(by=report.name, reason=report.drain.reason, exit_code=DRAINED)
    job = drains.drain(job, report.uid, gone, report.drain.grace_s, limits, now)
    return drains.break_if_held(job, report.uid, now)


def apply_again(job: Job, node: Node, now: float) -> Job:
    """Apply the last reported `node.worker_group` as if it were new, because the job has just adopted that round."""
    job = update_node(job, replace(node, worker_group=None), now)
    job = _apply_worker_group(job, node, None, leaves=node.leaving is not None, now=now)
    return update_node(job, replace(job.nodes[node.uid], worker_group=node.worker_group), now)


def _update_node(job: Job, report: NodeReport, limits: Limits, now: float) -> Job:
    """Admit the reporting node if it is new, update its entry in `job.nodes`, and let it go if it leaves."""
    if recover.yields_to(job, report, now):
        job = verdicts.forget(job)
    job, node = _join(membership.catch_up(job, report, now), report, limits, now)
    if node is None:
        return job
    if job.round is not None:
        reported = replace(node, worker_group=report.worker_group, offer=report.offer, health=report.health)
        job = _apply_worker_group(job, reported, node.worker_group, leaves=report.leaving is not None, now=now)
        node = job.nodes.get(report.uid, node)  # its offer state may have changed
    job = membership.record(job, _with_work(node, report.work), report, now)
    if report.work is not node.work or report.rescue_wire:  # idle nodes share one value
        job = _apply_work(job, job.nodes[report.uid], node.work, now)
        job = vitals.apply(job, job.nodes[report.uid], node.work, now)
    job = bad_hosts.inherit(job, job.nodes[report.uid], now)  # its predecessor may have gone, or a memo may have come
    return membership.finish(job, node, report, limits, now)


def _with_work(node: Node, work: Work | None) -> Node:
    """Return the node with this work, and with the plain fields by which membership knows of it."""
    if work is node.work:
        return node
    known = work or _NO_WORK
    if known.rescues:  # the writer of a rescue needs no seat
        keeps = KeepsWorkers.ALWAYS
    elif known.delays_stop:
        keeps = KeepsWorkers.AS_MEMBER
    else:
        keeps = KeepsWorkers.NO
    return replace(
        node,
        work=work,
        keeps_workers=keeps,
        last_task=_LAST_TASKS.get(known.rescue_state, LastTask.NONE),
        keeps_state=known.holds_state,
        keeps_rank=known.has_shards,
        is_linked=known.has_link,
        gets_ready=known.late_seat is not None and not known.late_seat.is_ready,
        has_got_ready=known.late_seat is not None and known.late_seat.is_ready,
        program=None if known.program is None or known.program.is_free else known.program,
        service=known.service,
    )


def _join(job: Job, report: NodeReport, limits: Limits, now: float) -> tuple[Job, Node | None]:
    """Return the job and the reporting node, or None if it is refused. A new node gets the faults of its host."""
    before, job = job, services.take_options(job, report, now)
    refusals = releases.refusals(job, report) | services.refusals(job, report, has_new_options=job is not before)
    job, node = membership.join(job, report, refusals, limits, now)
    if node is None:
        return job, None
    is_new = node.uid not in job.nodes
    job = instances.note(job, report, is_new=is_new)
    job = giving_up.note_wish(sealing.note_expected(job, report.expected_nodes), report)
    if not is_new or not job.failures.hosts.faults:
        return job, node
    node = replace(node, machine=report.machine)
    job = bad_hosts.inherit(job, node, now)
    return job, bad_hosts.with_pause(job, node, now)


def _apply_worker_group(job: Job, node: Node, before: WorkerGroupStatus | None, *, leaves: bool, now: float) -> Job:
    """Record the failures, the suspected hang and the end that a member reports of its workers. `before`: its worker
    group in its previous report. `leaves`: it reports that it leaves the job."""
    if node.worker_group is not None and member_ends.reports_on_seat(job, node):
        job = member_ends.note_failures(job, node, before, now)
        job = job if node.spec.is_service else hang_checks.apply(job, node, node.worker_group, now)
    if (end := member_ends.end_of(job, node, leaves=leaves)) is None:
        return job
    if end is MembershipEnd.SUCCEEDED and node.spec.is_service:
        job = service_output.note_exit(job, node.uid)
    return member_ends.note_end(job, node, end, leaves=leaves, now=now)


def _apply_work(job: Job, node: Node, before: Work | None, now: float) -> Job:
    """Give each part of `node.work` to the rule that owns it. `before`: the work in the node's previous report."""
    work, group = node.work, node.worker_group
    round_ = job.round if job.round is not None and group is not None and group.round_uid == job.round.uid else None
    if work is not None and node.rescue_wire and group is not None and round_ is not None:
        job = rescued.note(job, group.round, work.for_rescue.rescued)
    if work is None or work == before:
        return job
    job = verdicts.note_late_round(
        rescued.note_ended_round(job, work.for_rescue.ended_round), work.for_failures.late_round
    )
    job = shards.note(sealing.note_started(job, work.started_nodes), node, work)
    job = saves.note(job, node, work, before, now)
    job = verdicts.adopt(job, work.for_failures.memo, now)
    job = trainings.note(going_back.note_reached(job, work.for_status.reached), work)
    job = resize.note_answer(job, node)
    if before is not None and before.delays_stop and not work.delays_stop and node.due_at is not None:
        job = node_loss.wait_again(job, node, now)  # its other workers still have to stop
    if group is None or round_ is None:
        return job
    job = trainings.note_rescue_from(job, work)
    job = save_requests.note(
        job, node, work.for_scaling.save_progress, (before or Work()).for_scaling.save_progress, now
    )
    if node.overdue and work.rescues:  # it is late, and may have the only copy of its step
        job = node_loss.wait_again(job, replace(node, overdue=False), now)
    if work.for_scaling.world_sizes is not None and not same_training.is_ended(job, round_):
        job = global_batch.note_world_sizes(job, round_, *work.for_scaling.world_sizes)
    return going_back.note(job, group.round, work)
