"""How a job changes: `step` takes a job and an event, and returns the next job.

First, the event changes only what it names. Then `settle` applies all rules in six phases, whatever the event was.
The engine stores each new `Job`, and only then sends the desired states of assignment.py.
"""

from __future__ import annotations

from msgspec.structs import replace

from rendezvousd.common.backports import assert_never
from rendezvousd.common.exit_codes import DO_NOT_RUN_AGAIN, DRAINED
from rendezvousd.common.model import Outcome
from rendezvousd.core import on_report
from rendezvousd.core.diagnosis import descriptions, hang_checks
from rendezvousd.core.diagnosis.ring import ring_of
from rendezvousd.core.events import (
    CloseRequested,
    Event,
    NodeLost,
    NodeRemoved,
    NodeReported,
    OptionsChanged,
    PulseTaken,
    RestartRequested,
    SaveRequested,
    StacksRequested,
    StoreFilled,
    StoreFoundEmpty,
    StreamBroke,
    TimePassed,
)
from rendezvousd.core.failures import (
    bad_hosts,
    bad_numbers,
    giving_up,
    health,
    peers,
    precedence,
    root_cause,
    silence,
    spares,
    unfit,
    verdicts,
)
from rendezvousd.core.identity import differences, programs
from rendezvousd.core.job import Job
from rendezvousd.core.membership import (
    all_lost,
    ending,
    node_loss,
    ranks,
    recover,
    sealing,
    seating,
    waits,
    worker_lease,
)
from rendezvousd.core.membership.cause import Cause, CauseKind
from rendezvousd.core.membership.node import Departure, Node, NodeReport
from rendezvousd.core.membership.state import Ending
from rendezvousd.core.rescue import partners, rescue, shards
from rendezvousd.core.scaling import (
    decisions,
    drains,
    growth,
    operator_options,
    resize,
    same_training,
    save_requests,
    sizes,
)
from rendezvousd.core.settings import Limits
from rendezvousd.core.status import notifier
from rendezvousd.core.store import store_loss

DEFAULT_LIMITS = Limits()


def step(job: Job, event: Event, now: float, limits: Limits = DEFAULT_LIMITS) -> Job:  # noqa: C901  one case each
    """Apply one `event` to `job`, then all rules, and return the resulting job. `now` is in seconds of the daemon's
    clock."""
    before = job
    match event:
        case NodeReported():
            return settle(on_report.apply(job, event.report, limits, now), now, limits)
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
        case SaveRequested():
            job = _save(job, event, limits, now)
        case CloseRequested():
            job = _close(job, event, now)
        case OptionsChanged():
            job = operator_options.change_options(job, event, now)
        case StacksRequested():
            job = hang_checks.request(job, now)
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
    """Apply one of many reports that arrive at the same instant. Return the job, and whether the caller must still call
    `settle`.

    The rules read only the job, so one `settle` serves all reports that change no more than their own nodes.
    """
    after = on_report.apply(job, report, limits, now)
    is_quiet = after.running is job.running and after.watermark is job.watermark and after.ending is job.ending
    if is_quiet and after.recovering is None and report.uid in after.nodes:
        return after, True
    return settle(after, now, limits), False


def settle(job: Job, now: float, limits: Limits) -> Job:
    """Apply all rules to the job at the instant `now`. The docstring of each phase says why it has its place."""
    job = _update_members(job, limits, now)
    job = _stop_round(job, limits, now)
    job = _find_root_cause(job, now)
    job = _end_job(job, limits, now)
    job = _review_hosts(job, now)
    job = _begin_round(job, now)
    job = ending.let_go(job, now)
    return settle(job, now, limits) if silence.is_over(job) else job  # one of the rules has ended the round


def _update_members(job: Job, limits: Limits, now: float) -> Job:
    """Phase 1: refuse nodes with another program, lose silent members of a broken round, and adopt a recovered round.

    This comes first, because all later rules must see the true nodes and the true round.
    """
    job = worker_lease.note_lease(job)
    job = programs.settle(job, limits, now)
    job = silence.settle(job, limits, now)
    return _recover(job, limits, now)


def _stop_round(job: Job, limits: Limits, now: float) -> Job:
    """Phase 2: break a round that hangs, advance its agreed stop and its rescue, and give up nodes that are overdue.

    Each of these can end a membership, and phase 3 waits for the ends of all members.
    """
    job = silence.review_hang(job, hang_checks.settle(job, now), limits, now)  # a hang also ends an agreed stop
    job = notifier.settle(job)  # its loss may end a job that is being drained
    job = save_requests.settle(job, now)  # the stop waits for it
    job = drains.advance(rescue.settle(job), limits, now)
    job = all_lost.release(all_lost.note_lost(job, now), now)  # the last node may just have left
    job = node_loss.give_up_overdue(job, now)
    job = spares.give_up_dumping(job, now)
    return drains.advance(rescue.settle(job), limits, now)  # drained nodes leave when the rescue is over


def _find_root_cause(job: Job, now: float) -> Job:
    """Phase 3: once all members of a broken round have ended, fix its root cause and charge a restart if one is due.

    The root cause decides whether the job fails and which nodes sit out, so it comes before phases 4 to 6.
    """
    job = health.distrust(job, now)  # a check that most nodes fail proves no fault
    job = bad_numbers.note_success(job, now)
    job = precedence.choose_root_cause(job, now)
    job = peers.settle(job, now)
    job = notifier.settle(job)  # a job that ends keeps its notifier
    return root_cause.fix_root_cause(sizes.excuse(job), now)


def _end_job(job: Job, limits: Limits, now: float) -> Job:
    """Phase 4: end the job if all its workers have succeeded, or if it has lacked a round for too long.

    Nodes that sit out return first if the job needs them. An ended job must begin no round, so this precedes phase 6.
    """
    job = bad_hosts.end_pauses(job, now)
    job = programs.settle(job, limits, now)  # members may have gone
    job = sizes.settle(ending.succeed(job, now))
    job = ending.note_short(job, now)
    return giving_up.fail_if_hopeless(job, now)


def _review_hosts(job: Job, now: float) -> Job:
    """Phase 5: confirm or clear suspected hosts, and choose a notifier on a sound one.

    The end of the job in phase 4 is evidence about a host, and phase 6 prefers sound hosts for the seats.
    """
    job = bad_hosts.settle(job, now)
    job = unfit.settle(job, now)
    return notifier.settle(job)


def _begin_round(job: Job, now: float) -> Job:
    """Phase 6: break a running round whose size must change, and seal the next round if it waits for nothing.

    This comes last, because every phase above can free a seat, bar a node or end a wait.
    """
    job = growth.note_waiting(job, now)
    job = save_requests.settle(resize.settle(job, now), now)
    job = worker_lease.drop_expired(job, now)
    job = verdicts.end_pause(job, now)
    job = sealing.note_enough(job, now)
    return _seal(job, now) if waits.is_over(job, shards.wait_of(job), now) else job


def _seal(job: Job, now: float) -> Job:
    """Seal the next round, and add to it what the other folders fix for a whole round."""
    members, serving = seating.choose_members(job, sealing.ready(job), spares.suspects(job))
    sealed = sealing.seal(job, members, serving, _notice(job, members, now), now)
    assert sealed.round is not None
    round_ = replace(
        same_training.decide(job, sealed.round, members),
        scripts=programs.scripts(members),
        alike_roles=programs.alike_roles(members),
        ring=ring_of([(node.uid, node.paths) for node in members]),
        pairing=partners.pair(job, members, sealed.round.number),
    )
    return descriptions.compare_variables(descriptions.compare(replace(sealed, round=round_), members), members)


def _notice(job: Job, members: list[Node], now: float) -> str:
    """Return the warnings that all nodes print when the next round begins with these members, one on each line."""
    notices = (
        differences.continuation(job, now),
        ranks.unmet_wishes(members, frozenset(node.uid for node in members if not node.member)),
        differences.differences(members),
        differences.repetition(job),
        health.notice(job),
        job.notice,
    )
    return "\n".join(filter(None, notices))


def wakes_at(job: Job) -> float | None:
    """Return when the job next needs a `TimePassed`, or None if only events change it."""
    instants = (
        job.scan_at,
        recover.due_at(job),
        drains.wakes_at(job),
        save_requests.due_at(job),
        ending.too_few_due_at(job),
        giving_up.apart_due_at(job),
        resize.due_at(job),
        None if (wait := shards.wait_of(job)) is None else wait.until_at,
        worker_lease.due_at(job),
        hang_checks.due_at(job),
        bad_hosts.due_at(job),
        unfit.due_at(job),
        job.hold_until_at,
        job.retry_at,
        job.failures.peer_check.due_at,
        ending.may_exit_at(job),
        ending.forgettable_at(job),
    )
    return min((t for t in instants if t is not None), default=None)


def _remove(job: Job, event: NodeRemoved, limits: Limits, now: float) -> Job:
    if not event.drained and event.uid in job.nodes:
        job = decisions.note_removal(job, job.nodes[event.uid], event.by, event.reason)
    code = DRAINED if event.drained else DO_NOT_RUN_AGAIN
    gone = Departure(by=event.by, reason=event.reason, exit_code=code, removed=True)
    return drains.drain(job, event.uid, gone, event.grace_s, limits, now)


def _restart(job: Job, event: RestartRequested, now: float) -> Job:
    if job.running is None:
        return job
    text = f"{event.by} asked for a restart" + (f": {event.reason}" if event.reason else "")
    cause = Cause(kind=CauseKind.RESTART_REQUESTED, at=now, text=text)
    return drains.want_or_break(job, cause, event.grace_s, now)


def _save(job: Job, event: SaveRequested, limits: Limits, now: float) -> Job:
    if not event.stops:
        return save_requests.ask(job, now, keeps=True)
    gone = Departure(by=event.by, reason=event.reason, exit_code=DRAINED, removed=True)
    return drains.drain_all(job, gone, limits, now)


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
    return ending.conclude(job, ending_, now)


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
        job = on_report.apply_again(job, node, now)
    return drains.resume(job, limits, now)
