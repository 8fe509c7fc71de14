"""Stop the workers of a running round between two steps, all at the same one (Agreed stop).

Workers count their calls of `rdzv.should_stop()`. When a stop is wanted, each member promises a number: none of its
workers gets past that call without the daemon's word. All workers stop at the greatest promise. So no worker starts a
step that another one will not take part in, and the steps themselves need no communication.

Then the workers save their state and exit. The round breaks when the last one has ended, or when the grace is over.
"""

from __future__ import annotations

from msgspec.structs import replace

from rendezvousd.common.exit_codes import DRAINED
from rendezvousd.common.model import Outcome, RescueState
from rendezvousd.core.job import Job
from rendezvousd.core.membership.admit import block
from rendezvousd.core.membership.breaking import add_cause, give_up_surplus
from rendezvousd.core.membership.cause import Cause, CauseKind
from rendezvousd.core.membership.counts import update_node
from rendezvousd.core.membership.ending import conclude
from rendezvousd.core.membership.leaves import leave
from rendezvousd.core.membership.node import Departure, Node, NodeUid
from rendezvousd.core.membership.state import Ending, MembershipEnd
from rendezvousd.core.rescue import rescue
from rendezvousd.core.round import Round, StopPlan
from rendezvousd.core.scaling import saves
from rendezvousd.core.settings import Limits

# For a stop to let nodes in, and for one that an earlier daemon wanted, or that began while a round was recovered.
GRACE_S = 300.0
ALL_GRACE_S = 24 * 3600.0  # for `drain_all`, which waits for the next checkpoint of any script


def drain(job: Job, uid: NodeUid, departure: Departure, grace_s: float, limits: Limits, now: float) -> Job:
    """Let the node `uid` leave with `departure`, after all workers of its round have stopped at one step and saved
    their state within `grace_s`. Without workers in a running round or a rescue, or without a grace, it leaves at
    once."""
    node = job.nodes.get(uid)
    if job.ending is not None or uid in job.gone:
        return job
    if node is None:  # it was lost after the request was accepted, as when the drain of another node broke the round
        was_member = job.round is not None and uid in job.round.index
        return block(job, uid, departure, limits) if was_member else job
    if node.leaving is not None or node.drain is not None:
        return job
    if job.recovering is not None and grace_s > 0:  # whether its workers run is not known yet
        return update_node(job, replace(node, drain=departure), now)
    return _drain(job, node, departure, grace_s, limits, now)


def drain_all(job: Job, departure: Departure, limits: Limits, now: float) -> Job:
    """End the running job after its next checkpoint, which then stays. This is `rdzvctl save --stop`."""
    if job.running is None:
        return job
    job = replace(job, scaling=replace(job.scaling, keeps_round=job.running.number))
    for node in sorted(job.nodes.values(), key=lambda node: (not node.member, node.arrival)):
        job = drain(job, node.uid, departure, ALL_GRACE_S, limits, now)
    return job


def break_if_held(job: Job, uid: NodeUid, now: float) -> Job:
    """Break the round at once if the node `uid` could not wait for the agreed stop, and already holds its workers to
    rescue their step."""
    round_, node = job.running, job.nodes.get(uid)
    if round_ is None or round_.stop is None or node is None or node.work is None or node.worker_group is None:
        return job
    is_held = node.worker_group.round_uid == round_.uid and node.work.rescue_state is RescueState.HOLDS
    return add_cause(job, replace(round_.stop.cause, at=now), now) if is_held else job


def resume(job: Job, limits: Limits, now: float) -> Job:
    """Continue the drains that were requested while the job was recovering an earlier daemon's round, now that it has
    adopted that round."""
    for node in sorted(job.nodes.values(), key=lambda node: node.arrival):
        if node.drain is not None and node.leaving is None:
            job = _drain(job, node, node.drain, GRACE_S, limits, now)
    return job


def _drain(job: Job, node: Node, departure: Departure, grace_s: float, limits: Limits, now: float) -> Job:
    if _to_stop(job) is None or not node.member or grace_s <= 0:
        return leave(update_node(job, replace(node, drain=None), now), node.uid, departure, limits, now)
    job = update_node(job, replace(node, drain=departure), now)
    text = f"node {node.name} is drained" + (f": {departure.reason}" if departure.reason else "")
    kind = CauseKind.NODE_REMOVED if departure.removed else CauseKind.NODE_LEFT
    return want(job, Cause(kind=kind, at=now, text=text, uid=node.uid, name=node.name), grace_s, now)


def _to_stop(job: Job) -> Round | None:
    """Return the round to which an agreed stop applies: the running one, or the broken one whose last step is still
    being rescued. None: there is none."""
    return job.round if rescue.goes_on(job) else job.running


def want(job: Job, cause: Cause, grace_s: float, now: float) -> Job:
    """Ask the workers of the running round to stop between two steps within `grace_s`, by setting `round.stop`. The
    round then breaks with `cause`. If a stop was wanted before, it continues, and the earlier deadline counts."""
    round_, until_at = _to_stop(job), now + grace_s
    if round_ is None:
        return job
    if round_.stop is None:
        plan = StopPlan(cause=cause, grace_s=grace_s, until_at=until_at)
    else:
        plan = replace(round_.stop, until_at=min(round_.stop.until_at, until_at))
    return replace(job, round=replace(round_, stop=plan))


def want_or_break(job: Job, cause: Cause, grace_s: float, now: float) -> Job:
    """Ask the workers of the running round to stop between two steps within `grace_s`. If `grace_s` is 0, break the
    round with `cause` at once."""
    return want(job, cause, grace_s, now) if grace_s > 0 else add_cause(job, cause, now)


def due_at(job: Job) -> float | None:
    """Return when the grace of the agreed stop ends, and the workers are stopped in any case. None: no agreed stop is
    wanted."""
    round_ = _to_stop(job)
    return None if round_ is None or round_.stop is None else round_.stop.until_at


def wakes_at(job: Job) -> float | None:
    """Return when the agreed stop next needs a timer: the end of its wait for a checkpoint, or else of its grace. None:
    no stop is wanted."""
    until_at = saves.stop_until_at(job) if job.counts.refused else None
    return due_at(job) if until_at is None else until_at


def grace_left_s(job: Job, now: float) -> float:
    """Return the seconds that are left of the agreed stop's grace, for the workers of a drained node. GRACE_S if no
    stop is planned yet."""
    until_at = due_at(job)
    return GRACE_S if until_at is None else max(0.0, until_at - now)


def advance(job: Job, limits: Limits, now: float) -> Job:
    """Take the agreed stop one step further: fix the call at which all workers stop once every member has promised one,
    and break the round when they have ended or the grace is over.

    Rule "Agreed stop": Before a node is drained, all workers of the round stop at the same call of `should_stop()`: the
    greatest call that any node has promised not to pass. The round breaks when all have ended, or after the grace, and
    uses no restart.
    Why: No step may be lost or done twice, and a message in each step would cost more than the training can afford.
    Checked in tests/daemon/unit/core/scaling/test_agreed_stop.py.

    While the nodes agree, the workers wait for some milliseconds. If the daemon is lost at this moment, they go on
    after 30 s, and the next daemon asks again.

    For example, node a promises not to pass call 41, and node b call 42. All workers then stop at call 42.
    """
    round_, counts = job.round, job.counts
    if job.ending is not None or round_ is None or (round_.stop is None and not counts.promised):
        return job
    if round_.stop is None:
        text = "an earlier daemon wanted the workers to stop"
        job = want(job, Cause(kind=CauseKind.DAEMON_RESTARTED, at=now, text=text), GRACE_S, now)
        round_ = job.round
    if round_ is None or round_.stop is None or round_.done == len(round_.seats):
        return job  # a success is kept
    if rescue.goes_on(job) and now < round_.stop.until_at:
        return job  # a drained node may have the only copy of its step
    over = job.running is None or round_.trainers_in(round_.ends) >= len(round_.seats)
    awaits_save = (until_at := saves.stop_until_at(job)) is not None and now < until_at
    if over or (counts.refused and not awaits_save) or now >= round_.stop.until_at:
        return _finish(job, round_, limits, now)
    if counts.refused:
        return job
    if round_.stop.call or counts.promised < len(round_.seats) - round_.trainers_in(round_.given_up):
        return job
    call = max(node.promise.call for node in job.nodes.values() if node.member)
    return replace(job, round=replace(round_, stop=replace(round_.stop, call=call)))


def _finish(job: Job, round_: Round, limits: Limits, now: float) -> Job:
    """Complete the agreed stop: break the round if it still runs, and let the drained nodes leave. If all nodes are
    drained and no lost one may return, the job ends as DRAINED."""
    plan = round_.stop
    assert plan is not None
    in_order = sorted(job.nodes.values(), key=lambda node: (node.uid != plan.cause.uid, node.arrival))
    refusals = [node.promise.refusal for node in in_order if node.promise.refusal]
    has_checkpoint = bool(refusals) and saves.is_saved(job)
    if has_checkpoint:
        refusals = ["the script has just saved a checkpoint"]
    drained = {node.uid: node.drain for node in in_order if node.drain is not None}  # the first may be the root cause
    cause = replace(plan.cause, at=now, note=refusals[0] if refusals else "")  # a failure until now comes first
    job = replace(job, round=replace(round_, stop=None))
    lost = any(end is MembershipEnd.LOST and uid not in job.gone for uid, end in round_.given_up.items())
    if drained and len(drained) == len(job.nodes) and not lost:
        cause = cause if refusals or _is_rescued(job) else _with_loss(job, cause, round_, plan)
        job = replace(job, scaling=replace(job.scaling, is_drain_saved=has_checkpoint or not cause.note))
        return conclude(job, Ending(outcome=Outcome.DRAINED, at=now, exit_code=DRAINED, cause=cause), now)
    job = add_cause(job, cause, now) if job.running is not None else job
    for uid, departure in drained.items():
        job = leave(job, uid, departure, limits, now)
    return give_up_surplus(job, now)


def _is_rescued(job: Job) -> bool:
    plan = rescue.plan_of(job)
    return plan is not None and plan.saved


def _with_loss(job: Job, cause: Cause, round_: Round, plan: StopPlan) -> Cause:
    """Add a note to `cause`, the cause of a drained job, if its workers have not saved their state because the round
    broke or the grace ended."""
    lost = "the last step" if job.rescue.has_shards else "the state"  # the nodes still write their newest snapshot
    if round_.cause is not None:
        return replace(cause, note=f"{lost} was not saved: {round_.cause.text}", failure=round_.cause.failure)
    if round_.trainers_in(round_.ends) < len(round_.seats):
        return replace(cause, note=f"{lost} was not saved within {plan.grace_s:g} s")
    return cause
