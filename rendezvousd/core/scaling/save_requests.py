"""Ask an unchanged trainer for one of its own checkpoints, at a step on which all members agree (Save at once).

    a save is wanted → each member promises a step → all save at the greatest one → each reports that it is done

The agreement is that of drains.py, but the round may go on afterwards. A change that has got no save waits as in
saves.py.
"""

from __future__ import annotations

import math

from msgspec.structs import replace

from rendezvousd.common.checkpoints import RequestedSave, SaveProgress
from rendezvousd.core.job import Job
from rendezvousd.core.membership.cause import CauseKind
from rendezvousd.core.membership.node import Node
from rendezvousd.core.round import Round
from rendezvousd.core.scaling import saves
from rendezvousd.core.scaling.state import SaveRequest

AGREE_S = 10.0  # workers that have promised stand still meanwhile. A node answers within milliseconds
SAVE_S = 1800.0  # for the end of the step, an evaluation and the save
KEPT = 4  # requests, so that an operator finds the result of one that a drain has followed


def ask(job: Job, now: float, *, keeps: bool = False) -> Job:
    """Begin a request, unless one is pending or no round runs. `keeps`: no later save may remove this checkpoint.

    Rule "Save at once": A growth, a stop with a grace, an operator and a SIGUSR1 each get a checkpoint at the next step
    from a trainer that can resume it exactly. A stop gets none if a save takes over half of the time that is left.
    Why: The next regular checkpoint may be hours away, and a save that is cut off only wastes the notice.
    Checked in tests/daemon/unit/core/scaling/test_save_requests.py.

    For example, node a promises step 41, and node b step 42. All workers save after step 42.
    """
    round_, earlier = job.running, job.scaling.requests
    if round_ is None or saves.pending_request(job) is not None:
        return job
    number = max([int(1000 * now), *(request.order.id for request in earlier), 0]) + 1  # no other daemon has used it
    order = RequestedSave(id=number, keeps=keeps)
    request = SaveRequest(order=order, round_uid=round_.uid, asked_at=now, until_at=now + SAVE_S)
    return replace(job, scaling=replace(job.scaling, requests=(*earlier, request)[-KEPT:]))


def ask_for_growth(job: Job, now: float) -> Job:
    """Ask once for the growth that is due, if it would otherwise wait for a checkpoint."""
    if not job.scaling.save_answers.able or saves.has_asked_for_change(job) or saves.growth_until_at(job) is None:
        return job
    return _for_change(ask(job, now))


def note(job: Job, node: Node, progress: SaveProgress, before: SaveProgress, now: float) -> Job:
    """Record how far a member is in the pending request, or begin one for its SIGUSR1."""
    if progress == before or not node.member or node.spec.is_service:
        return job
    if progress.signals > before.signals:
        job = ask(job, now)
    request = saves.pending_request(job)
    if request is None or progress.id != request.order.id:
        return job
    if progress.refusal:
        return _end(job, request, progress.refusal)
    request = replace(
        request,
        order=replace(request.order, path=request.order.path or progress.path),
        promises=request.promises.set(node.uid, progress.call),
        done=request.done.set(node.uid, None) if progress.is_done else request.done,
        save_s=max(request.save_s, progress.save_ms / 1000),
    )
    return _with(job, request)


def settle(job: Job, now: float) -> Job:
    """Ask for the stop that is planned, and take the pending request one step further."""
    job = _ask_for_stop(job, now)
    request, round_ = job.scaling.requests[-1] if job.scaling.requests else None, job.running
    if request is None:
        return job
    if round_ is None or round_.uid != request.round_uid:
        return job if request.order.is_over else _end(job, request, "the round has ended before the save")
    if not request.order.is_over:
        return _advance(job, round_, request, now)
    is_withdrawn = request.is_for_change and round_.stop is None and job.scaling.change is None
    return _with(job, replace(request, is_for_change=False)) if is_withdrawn else job


def due_at(job: Job) -> float | None:
    """Return when the pending request is given up. None: there is none."""
    if (request := saves.pending_request(job)) is None:
        return None
    return request.until_at if request.order.call else min(request.until_at, request.asked_at + AGREE_S)


def order_of(job: Job) -> RequestedSave | None:
    """Return the last request as the nodes get it, also when it is over."""
    return job.scaling.requests[-1].order if job.scaling.requests else None


def _ask_for_stop(job: Job, now: float) -> Job:
    round_, answers = job.running, job.scaling.save_answers
    if round_ is None or round_.stop is None or answers.round != round_.number or not answers.able:
        return job
    if round_.stop.cause.kind is CauseKind.GROWTH and not job.spec.scale_grace_s:
        return job  # that has had its request
    keeps = job.scaling.keeps_round == round_.number
    if saves.has_asked_for_change(job) or (saves.is_saved(job) and not keeps) or _deadline(job, round_) <= now:
        return job
    is_waiting = keeps and saves.pending_request(job) is not None  # that checkpoint may be removed later
    return job if is_waiting else _for_change(ask(job, now, keeps=keeps))


def _deadline(job: Job, round_: Round) -> float:
    """Return until when the planned stop can wait. A script's own handler of SIGTERM keeps its time."""
    answers = job.scaling.save_answers
    if round_.stop is None or answers.round != round_.number:
        return math.inf
    return min(round_.stop.until_at, answers.notice_at) - (answers.stop_s if answers.has_handler else 0.0)


def _advance(job: Job, round_: Round, request: SaveRequest, now: float) -> Job:
    members = len(round_.seats) - round_.trainers_in(round_.given_up)
    if len(request.done) >= members:
        return _end(job, request, "")
    if (deadline := _deadline(job, round_)) < request.until_at:
        request = replace(request, until_at=deadline)
    if now >= request.until_at:
        return _end(job, request, f"the trainer has not saved within {now - request.asked_at:.0f} s")
    if request.order.call:
        return _with(job, request)
    if len(request.promises) < members:
        is_late = now >= request.asked_at + AGREE_S
        return _end(job, request, "a node has not answered") if is_late else _with(job, request)
    if round_.stop is not None and 2 * request.save_s > deadline - now:
        return _end(job, request, f"a save takes {request.save_s:.0f} s, and {deadline - now:.0f} s are left")
    return _with(job, replace(request, order=replace(request.order, call=max(request.promises.values()))))


def _for_change(job: Job) -> Job:
    return _with(job, replace(job.scaling.requests[-1], is_for_change=True))


def _end(job: Job, request: SaveRequest, refusal: str) -> Job:
    return _with(job, replace(request, order=replace(request.order, is_over=True, refusal=refusal)))


def _with(job: Job, request: SaveRequest) -> Job:
    *earlier, last = job.scaling.requests
    return job if request is last else replace(job, scaling=replace(job.scaling, requests=(*earlier, request)))
