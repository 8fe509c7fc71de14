"""How a job changes.

First, an *event* changes only what it names. Then `settle` applies all rules in a fixed order, whatever the event was:
expired waits, the root cause of a broken round, the end of the job, growth, sealing.

The engine stores each new `Job`, and only then sends the desired states.
"""

from __future__ import annotations

from rendezvousd.common.backports import assert_never
from rendezvousd.common.exit_codes import DO_NOT_RUN_AGAIN, DRAINED
from rendezvousd.common.model import Outcome
from rendezvousd.core.events import (
    CloseRequested,
    Event,
    NodeLost,
    NodeRemoved,
    NodeReported,
    OptionsChanged,
    PulseTaken,
    RestartRequested,
    StacksRequested,
    StoreFilled,
    StoreFoundEmpty,
    StreamBroke,
    TimePassed,
)
from rendezvousd.core.model import Cause, CauseKind, Departure, Ending, Job, NodeReport
from rendezvousd.core.rules import (
    agreed_stop,
    bad_hosts,
    bad_numbers,
    decisions,
    ending,
    growth,
    hangs,
    health,
    late_seats,
    lost,
    node_loss,
    notifier,
    pauses,
    peers,
    precedence,
    programs,
    recover,
    report,
    rescue,
    resize,
    root_cause,
    sealing,
    silence,
    steering,
    store_loss,
    unfit,
    verdicts,
    worker_lease,
)
from rendezvousd.core.settings import Limits

DEFAULT_LIMITS = Limits()


def step(job: Job, event: Event, now: float, limits: Limits = DEFAULT_LIMITS) -> Job:  # noqa: C901  one case each
    """Return the job after `event`. `now` is in seconds of the daemon's clock."""
    before = job
    match event:
        case NodeReported():
            return settle(_reported(job, event.report, limits, now), now, limits)
        case StreamBroke():
            job = node_loss.stream_broke(job, event, now)
        case NodeLost():
            job = silence.lease_expired(job, event, limits, now)
        case PulseTaken():
            job = silence.evaluate(job, event, limits, now)
        case NodeRemoved():
            job = _remove(job, event, limits, now)
        case RestartRequested():
            job = _restart(job, event, now)
        case CloseRequested():
            job = _close(job, event, now)
        case OptionsChanged():
            job = steering.change_options(job, event, now)
        case StacksRequested():
            job = hangs.request(job, now)
        case StoreFilled():
            job = decisions.note_store(job)
        case StoreFoundEmpty():
            job = store_loss.end(job, now)
        case TimePassed():
            pass
        case _:
            assert_never(event)
    return ending.backdate(before, settle(job, now, limits), event.silent_s if isinstance(event, NodeLost) else None)


def step_in_crowd(job: Job, report: NodeReport, now: float, limits: Limits) -> tuple[Job, bool]:
    """Return the job after one of many reports that arrive at the same instant, and whether it must still be settled.

    The rules read only the job, so one `settle` serves all reports that change no more than their own nodes.
    """
    after = _reported(job, report, limits, now)
    is_quiet = after.running is job.running and after.watermark is job.watermark and after.ending is job.ending
    if is_quiet and after.recovering is None and report.uid in after.nodes:
        return after, True
    return settle(after, now, limits), False


def settle(job: Job, now: float, limits: Limits) -> Job:
    """Return the job after all rules were applied at `now`."""
    job = worker_lease.note_lease(job)
    job = silence.settle(programs.settle(job, limits, now), limits, now)
    job = _recover(job, limits, now)
    job = silence.review_hang(job, hangs.settle(job, now), limits, now)  # a hang also ends an agreed stop
    job = notifier.settle(job)  # its loss may end a job that is being drained
    job = agreed_stop.advance(rescue.settle(job), limits, now)
    job = lost.release(lost.note_lost(job, now), now)  # the last node may just have left
    job = node_loss.give_up_dumping(node_loss.give_up_overdue(job, now), now)
    job = agreed_stop.advance(rescue.settle(job), limits, now)  # drained nodes leave when the rescue is over
    job = health.distrust(job, now)
    job = bad_numbers.note_success(job, now)
    job = precedence.choose_root_cause(job, now)
    job = peers.settle(job, now)
    job = notifier.settle(job)  # a job that ends keeps its notifier
    job = root_cause.fix_root_cause(job, now)
    job = bad_hosts.end_pauses(job, now)
    job = programs.settle(job, limits, now)  # members may have gone
    job = ending.succeed(job, now)
    job = ending.note_short(job, now)
    job = ending.fail_if_hopeless(job, now)
    job = notifier.settle(unfit.settle(bad_hosts.settle(job, now), now))
    job = growth.note_waiting(job, now)
    job = resize.settle(job, now)
    job = worker_lease.drop_expired(job, now)
    job = verdicts.end_pause(job, now)
    job = sealing.note_enough(job, now)
    job = sealing.seal_if_due(job, now)
    job = ending.let_go(job, now)
    return settle(job, now, limits) if silence.is_over(job) else job  # one of the rules has ended the round


def wakes_at(job: Job) -> float | None:
    """Return when the job next needs a `TimePassed`, or None if only events change it."""
    instants = (
        job.scan_at,
        recover.due_at(job),
        agreed_stop.wakes_at(job),
        ending.too_few_due_at(job),
        ending.apart_due_at(job),
        resize.due_at(job),
        sealing.seal_due_at(job),
        worker_lease.due_at(job),
        hangs.due_at(job),
        bad_hosts.due_at(job),
        unfit.due_at(job),
        job.hold_until_at,
        job.work.retry_at,
        job.peer_check.due_at,
        ending.may_exit_at(job),
        ending.forgettable_at(job),
    )
    return min((t for t in instants if t is not None), default=None)


def _reported(job: Job, reported: NodeReport, limits: Limits, now: float) -> Job:
    job = silence.before_report(job, reported, limits, now)
    job = report.apply(job, reported, limits, now)
    job = ending.succeed_late(job, reported.uid, now)
    job = decisions.adopt(job, reported, limits)
    job = pauses.adopt(job, reported, now)
    job = notifier.note_end(job, reported)
    job = notifier.note(unfit.note(job, reported.uid, now), reported.uid)
    if reported.work is not None and reported.work.late_seat is not None:
        job = late_seats.charge(job, reported.uid, limits, now)
    if reported.drain is None:
        return job
    gone = Departure(by=reported.name, reason=reported.drain.reason, exit_code=DRAINED)
    job = agreed_stop.drain(job, reported.uid, gone, reported.drain.grace_s, limits, now)
    return agreed_stop.break_if_held(job, reported.uid, now)


def _remove(job: Job, event: NodeRemoved, limits: Limits, now: float) -> Job:
    if not event.drained and event.uid in job.nodes:
        job = decisions.note_removal(job, job.nodes[event.uid], event.by, event.reason)
    code = DRAINED if event.drained else DO_NOT_RUN_AGAIN
    gone = Departure(by=event.by, reason=event.reason, exit_code=code, removed=True)
    return agreed_stop.drain(job, event.uid, gone, event.grace_s, limits, now)


def _restart(job: Job, event: RestartRequested, now: float) -> Job:
    if job.running is None:
        return job
    text = f"{event.by} asked for a restart" + (f": {event.reason}" if event.reason else "")
    cause = Cause(kind=CauseKind.RESTART_REQUESTED, at=now, text=text)
    return agreed_stop.want_or_break(job, cause, event.grace_s, now)


def _close(job: Job, event: CloseRequested, now: float) -> Job:
    if job.ending is not None:
        return job
    text = f"{event.by} closed the job" + (f": {event.reason}" if event.reason else "")
    ending_ = Ending(
        outcome=Outcome.SUCCEEDED if event.success else Outcome.CLOSED,
        at=now,
        exit_code=0 if event.success else DO_NOT_RUN_AGAIN,
        cause=Cause(kind=CauseKind.OPERATOR, at=now, text=text),
    )
    return root_cause.conclude(job, ending_, now)


def _recover(job: Job, limits: Limits, now: float) -> Job:
    """Adopt the round that an earlier daemon sealed, once all its members have reported or the window has ended."""
    recovery, due_at = job.recovering, recover.due_at(job)
    if recovery is None or due_at is None or job.ending is not None:
        return job
    if not recover.complete(job) and now < due_at:
        return job
    job = recover.adopt(job, now)
    # The reports of the members are applied now, because there is a round to compare them with. Failures come first:
    # they explain the others.
    members = [node for uid in recovery.reports if (node := job.nodes.get(uid)) is not None]
    for node in sorted(members, key=lambda n: n.worker_group is None or not n.worker_group.failures):
        job = report.reapply(job, node, now)
    return agreed_stop.resume(job, limits, now)
