"""Keep the checkpoints of a job, and put its planned changes right after one (Grow after a save, Stop after a save).

    a change is due → the members report what is unsaved → one has just saved, and none is saving → the round breaks

Often only one node sees the saves. Its workers pause at their next step, until the round breaks.
"""

from __future__ import annotations

import math

from immutables import Map
from msgspec.structs import replace

from rendezvousd.common.checkpoints import NO_CHECKPOINTS, Unsaved, comes_too_late
from rendezvousd.common.model import Grow
from rendezvousd.core.job import Job
from rendezvousd.core.membership.cause import CauseKind
from rendezvousd.core.membership.node import Node
from rendezvousd.core.scaling import growth
from rendezvousd.core.scaling.state import SaveAnswers, SaveRequest
from rendezvousd.core.work import Work

# The limits of a wait for the first save. Most scripts that save at all have done so by the upper one.
FIRST_WAIT_MIN_S = 120.0
FIRST_WAIT_MAX_S = 900.0
YOUNG_S = 600.0  # of a training that begins again for a further node
_FAULTS = (CauseKind.WORKER_FAILED, CauseKind.WORKER_HUNG, CauseKind.NODE_LOST, CauseKind.NETWORK)


def note(job: Job, node: Node, work: Work, before: Work | None, now: float) -> Job:
    """Merge the script's checkpoints that `work` reports into the job, and record how much training of `node` is
    unsaved. `before`: the node's previous work."""
    if work.for_scaling.checkpoints != NO_CHECKPOINTS:
        known = job.scaling.checkpoints.merge(work.for_scaling.checkpoints)
        job = job if known == job.scaling.checkpoints else replace(job, scaling=replace(job.scaling, checkpoints=known))
    answers, group, savers = job.scaling.save_answers, node.worker_group, job.scaling.savers
    if work.for_scaling.is_saving and group is not None:
        others = savers if next(iter(savers.values()), None) == group.round_uid else Map[str, str]()
        if job.round is not None and job.round.uid == group.round_uid and node.uid not in others:
            job = replace(job, scaling=replace(job.scaling, savers=others.set(node.uid, group.round_uid)))
    elif node.uid in savers:
        job = replace(job, scaling=replace(job.scaling, savers=savers.delete(node.uid)))
    if (
        work.for_scaling.unsaved == (None if before is None else before.for_scaling.unsaved)
        or group is None
        or group.round < answers.round
    ):
        return job
    if group.round > answers.round:
        answers = SaveAnswers(round=group.round)
    return replace(
        job, scaling=replace(job.scaling, save_answers=_with_answer(answers, node.uid, work.for_scaling.unsaved, now))
    )


def _with_answer(answers: SaveAnswers, uid: str, unsaved: Unsaved | None, now: float) -> SaveAnswers:
    def mark(uids: Map[str, None], applies: bool) -> Map[str, None]:
        return uids.set(uid, None) if applies else uids.set(uid, None).delete(uid)

    answer = unsaved or Unsaved()
    return replace(
        answers,
        answering=mark(answers.answering, unsaved is not None),
        saving=mark(answers.saving, answer.is_saving),
        saved=mark(answers.saved, answer.is_saved),
        hurried=mark(answers.hurried, answer.cannot_wait),
        beginning=mark(answers.beginning, answer.begins_again),
        since_at=answers.since_at if unsaved is None else max(answers.since_at, now - answer.seconds),
        stop_s=max(answers.stop_s, answer.stop_s),
        notice_at=min(answers.notice_at, now + (answer.notice_s or math.inf)),
        able=mark(answers.able, answer.can_save),
        has_handler=answers.has_handler or answer.has_handler,
    )


def save_moves(job: Job) -> bool:
    """Return whether the members of the last round must keep their workers in a stop, for the save of one of them.

    Rule "Finish the save on all nodes": A stop keeps the workers of each member while any member's save moves, unless
    a member has failed or is lost. Each node bounds its wait by `--shutdown-timeout`.
    Why: A sharded save, and one with a barrier, needs ranks that write nothing meanwhile.
    Checked in tests/daemon/unit/core/scaling/test_saves.py.
    """
    round_, savers = job.round, job.scaling.savers
    if round_ is None or not savers or any(cause.kind in _FAULTS for cause in round_.causes):
        return False
    return any(round_uid == round_.uid and uid in job.nodes for uid, round_uid in savers.items())


def last_request(job: Job) -> SaveRequest | None:
    """Return the last request for a checkpoint, if it is of the last round. See save_requests.py."""
    requests = job.scaling.requests
    return requests[-1] if requests and job.round is not None and requests[-1].round_uid == job.round.uid else None


def pending_request(job: Job) -> SaveRequest | None:
    request = last_request(job)
    return None if request is None or request.order.is_over else request


def has_asked_for_change(job: Job) -> bool:
    """Return whether the planned growth or stop has had its request."""
    return (request := last_request(job)) is not None and request.is_for_change


def is_saved(job: Job) -> bool:
    """Return whether the workers of the last round have just finished a checkpoint."""
    answers, request = job.scaling.save_answers, last_request(job)
    if request is not None and request.is_for_change and request.order.is_over and not request.order.refusal:
        return True
    return job.round is not None and answers.round == job.round.number and bool(answers.saved) and not answers.saving


def _at_stake(job: Job) -> SaveAnswers | None:
    """Return what the members of the running round report about their unsaved steps. None: a break would lose nothing
    that waiting for a checkpoint could keep."""
    round_, answers = job.running, job.scaling.save_answers
    if (
        round_ is None
        or round_.done
        or answers.round != round_.number
        or not answers.answering
        or job.failures.silence.nodes
    ):
        return None
    return None if is_saved(job) else answers


def begins_again(job: Job) -> bool:
    """Return whether the pending growth discards the training, in place of a save.

    Rule "Young training": Until its trainer has saved, and for at most ten minutes, a job grows at once.
    Why: The first checkpoint fixes the global batch, so a node that is a little late would halve it for ever.
    Checked in tests/daemon/unit/core/scaling/test_saves.py.
    """
    answers, change = _at_stake(job), job.scaling.change
    if answers is None or change is None or not change.grows or answers.saving:
        return False
    if job.scaling.checkpoints.newest is not None:  # the script has saved beside its trainer
        return False
    trained_s = job.failures.streak.trained_s + change.asked_at - answers.since_at
    return len(answers.beginning) == len(answers.answering) and trained_s < YOUNG_S


def growth_until_at(job: Job) -> float | None:
    """Return until when a growth of the running round waits for the script's next checkpoint. None: it does not wait.

    Rule "Grow after a save": A job with unsaved steps grows after its next checkpoint, unless repeating them takes its
    members less time in all than the new nodes would wait. If it has never saved, they wait for as long as it had
    trained at their arrival, within limits.
    Why: A join would discard up to a whole interval between two checkpoints.
    Checked in tests/daemon/unit/core/scaling/test_saves.py.

    For example, 8 members have 20 unsaved minutes, and the next save is due in 10. One new node waits for it, because 8
    x 20 exceeds 1 x 10.
    """
    answers, change, round_ = _at_stake(job), job.scaling.change, job.running
    if change is not None and change.grows and (request := pending_request(job)) is not None:
        return request.until_at
    if answers is None or change is None or round_ is None or job.waiting_at is None or not change.grows:
        return None
    if job.spec.grow is Grow.NOW or job.spec.scale_grace_s:  # the stop has the grace of `rdzvctl scale`
        return None
    if begins_again(job):
        return None
    if (newest := job.scaling.checkpoints.newest) is None:
        return job.waiting_at + _blind_wait_s(job.failures.streak.trained_s + job.waiting_at - answers.since_at)
    unsaved_s = change.asked_at - answers.since_at
    is_cheaper = unsaved_s * len(round_.seats) < (newest.interval_s - unsaved_s) * growth.joining(job)
    if is_cheaper and not answers.saving and (not answers.able or has_asked_for_change(job)):
        return None
    return max(answers.since_at + 2 * newest.interval_s, change.asked_at + _blind_wait_s(unsaved_s))


def _blind_wait_s(unsaved_s: float) -> float:
    """Return how long to wait for a checkpoint whose time is unknown: as long as the unsaved training has lasted, from
    FIRST_WAIT_MIN_S to FIRST_WAIT_MAX_S. The script may never save again."""
    return min(max(unsaved_s, FIRST_WAIT_MIN_S), FIRST_WAIT_MAX_S)


def stop_until_at(job: Job) -> float | None:
    """Return until when a planned stop waits for the script's next checkpoint, if its workers never call
    `should_stop()`. None: it does not wait.

    Rule "Stop after a save": A stop with a grace waits for the script's next checkpoint, unless that is known to come
    too late, or the script handles SIGTERM. The wait leaves the workers their `--shutdown-timeout`.
    Why: The grace is the time that an operator or a provider has given to keep the work.
    Checked in tests/daemon/unit/core/scaling/test_saves.py.

    For example, a node is drained with a grace of 10 minutes, and the script saves every 5. The round breaks right
    after the next save.
    """
    answers, round_, counts = _at_stake(job), job.running, job.counts
    if round_ is None or round_.stop is None:
        return None
    if counts.promised > counts.refused:
        return None  # workers that have promised stand still, so no save will come
    if (request := pending_request(job)) is not None:
        return request.until_at
    if answers is None or (answers.hurried and not (answers.has_handler and job.scaling.keeps_round == round_.number)):
        return None
    if round_.stop.cause.kind is CauseKind.GROWTH and not job.spec.scale_grace_s:
        return None  # that has had its wait
    until_at = min(round_.stop.until_at, answers.notice_at) - answers.stop_s
    newest = job.scaling.checkpoints.newest
    is_known = newest is not None and counts.promised >= len(round_.seats) and not answers.saving
    if is_known and newest is not None and comes_too_late(newest.interval_s, 0.0, until_at - answers.since_at):
        return None
    return until_at


def awaited(job: Job) -> str:
    """Return a line for people if a stop or a growth waits for the script's next checkpoint. Empty: none does."""
    round_, change = job.running, job.scaling.change
    is_asked = pending_request(job) is not None
    if round_ is not None and round_.stop is not None and job.counts.refused and stop_until_at(job) is not None:
        when = "the trainer has saved this step" if is_asked else "the script's next checkpoint"
        return f"the workers stop after {when}: {round_.stop.cause.text}"
    if change is None or change.waits or growth_until_at(job) is None:
        return ""
    count = growth.joining(job)
    joins = "1 more node joins" if count == 1 else f"{count} more nodes join"
    if is_asked:
        return f"{joins} after the trainer has saved this step"
    return f"{joins} after the script's next checkpoint (at once with `rdzvctl restart` or --rdzv-conf=grow=now)"
