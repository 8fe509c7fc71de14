"""The desired state of a node, derived from the job alone: every daemon that has the job sends the same."""

from __future__ import annotations

from typing import TypeAlias

from msgspec import Struct

from rendezvousd.common.exit_codes import USAGE
from rendezvousd.common.model import NO_ROUND, Grow, RoundUid, WaitReason
from rendezvousd.core.failures import peers, silence
from rendezvousd.core.identity import programs
from rendezvousd.core.job import Job
from rendezvousd.core.membership import readiness
from rendezvousd.core.membership.admit import DAEMON
from rendezvousd.core.membership.node import Departure, Node, NodeUid
from rendezvousd.core.membership.state import Ending, Seat
from rendezvousd.core.membership.waits import WaitsFor
from rendezvousd.core.rescue import rescue, shards
from rendezvousd.core.round import Round
from rendezvousd.core.scaling import growth, save_requests, saves


class Assigned(Struct, frozen=True):
    """The desired state of a member: run workers with the ranks of `seat` in `round`."""

    round: Round
    seat: Seat


class Waiting(Struct, frozen=True):
    """The desired state of a node without a seat: run no workers, and wait for this `reason`."""

    reason: WaitReason
    left_s: float | None  # until the next decision; None: no limit


DesiredState: TypeAlias = Assigned | Waiting | Ending | Departure


def active_round_uid(job: Job) -> RoundUid:
    """Return the uid of the only round in which workers may act. Empty: none."""
    if job.recovering is not None and job.ending is None:
        return job.recovering.uid
    return job.running.uid if job.running is not None else NO_ROUND


def link(job: Job) -> bytes:
    """Return the network addresses of group rank 0, at which the launchers of the running round can meet while no
    daemon answers. Empty: the round has one node, or not all members report `Work.has_link`."""
    round_ = job.running
    if round_ is None or not 1 < len(round_.seats) == job.counts.linked:
        return b""
    return job.nodes[round_.master.uid].paths


def hang_check(job: Job) -> int:
    """Return the number of the last hang check of the running round. 0: there was none."""
    return job.running.hang_check.number if job.running is not None else 0


def desired_state(job: Job, uid: NodeUid, now: float) -> DesiredState:
    """Return what the node `uid` must do now: run its seat (`Assigned`), wait (`Waiting`), exit with the job's outcome
    (`Ending`), or leave the job (`Departure`). An unknown node waits as a newcomer does."""
    if (departure := job.gone.get(uid)) is not None:
        return departure
    node = job.nodes.get(uid)
    if job.ending is not None:
        why = "" if node is None else programs.why_not_its_own(job, job.ending, node)
        return Departure(by=DAEMON, reason=why, exit_code=USAGE) if why else job.ending
    if node is not None and node.leaving is not None:
        return node.leaving
    round_ = job.running
    if round_ is not None and uid in round_.index and uid not in round_.given_up:
        return Assigned(round_, round_.seat_of(uid))
    if node is not None and node.cooling_until_at is not None:
        return _until(WaitReason.COOLDOWN, node.cooling_until_at, now)
    if node is not None and node.unfit:
        return Waiting(WaitReason.COOLDOWN, None)
    is_spare = node is not None and (node.spec.is_service or node.is_outside)
    if is_spare and round_ is not None and not silence.is_taken_over(job):
        return Waiting(WaitReason.SPARE, None)
    return next_decision(job, now)


def waits_like_all(job: Job, node: Node) -> bool:
    """Return whether this node gets the plain result of `next_decision` while no round runs, so that it can share one
    rendered reply with other nodes. A node that leaves, is drained, is unfit or sits out does not."""
    is_special = node.leaving or node.drain or node.unfit or node.cooling_until_at is not None
    return job.ending is None and not is_special and node.uid not in job.gone


def next_decision(job: Job, now: float) -> Waiting:
    """Return what a node without a seat waits for, and when the daemon decides next."""
    if (wait := shards.wait_of(job)) is not None:
        reason = WaitReason.RECOVERING if wait.reason is WaitsFor.DAEMON else WaitReason.GATHERING
        return _until(reason, wait.until_at, now)
    if silence.is_taken_over(job):
        return _until(WaitReason.GATHERING, job.failures.silence.reconnects_until_at, now)
    has_shape = job.spec.unit > 1 or job.lineup.places
    if job.spec.grow is Grow.NEVER or not growth.has_room(job) or (has_shape and not growth.joining(job)):
        return Waiting(WaitReason.SPARE, None)
    return _until(WaitReason.GROWING, growth.growth_due_at(job), now)


def _until(reason: WaitReason, due_at: float | None, now: float) -> Waiting:
    return Waiting(reason, None if due_at is None else max(0.0, due_at - now))


def urgent(job: Job, *, is_large: bool = False) -> object:
    """Return a summary of the job for comparison: if it differs between two versions, the engine sends all nodes their
    desired states at once. It changes, for example, when a round begins or breaks.

    Other changes (a countdown, the explanation, a root cause) are sent with the next answer to a heartbeat. In a large
    job, so is the choice of a rescue's writer, for which only that node waits.
    """
    plan = job.rescue.plan
    if is_large:
        plan = plan if plan is not None and plan.outcome and plan is rescue.plan_of(job) else None
    failure = job.round.cause.failure if job.round is not None and job.round.cause is not None else None
    return (
        job.uid,
        active_round_uid(job),
        job.watermark.round_uid,
        hang_check(job),
        peers.wanted(job),
        readiness.is_awaited(job),
        job.scaling.change is not None,
        job.scaling.checkpoints.resume_round,
        # A guard may wait for it.
        job.scaling.checkpoints.opened_round if not job.spec.max_restarts or job.scaling.checkpoints.resume_path else 0,
        saves.save_moves(job),
        save_requests.order_of(job),
        plan,
        job.retry_at,
        job.scaling.decisions.number,
        failure is not None and failure.likely_secondary,  # nodes delay their stop until a better cause is known
        job.ending,
        None if job.running is None or job.running.stop is None else job.running.stop.call,
    )
