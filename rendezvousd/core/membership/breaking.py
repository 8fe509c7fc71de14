"""Break a round, and record how the membership of each of its nodes ends (Root cause, Success is kept).

The first cause breaks the round. Further causes are collected until the end of every member is known.
failures/root_cause.py then fixes the root cause, and only after that can the next round be sealed.
"""

from __future__ import annotations

from msgspec.structs import replace

from rendezvousd.common.model import WorkerGroupPhase
from rendezvousd.core.exit_text import OPTIONS, timeout_in
from rendezvousd.core.job import Job
from rendezvousd.core.membership.cause import CAUSES_MAX, Cause, CauseKind
from rendezvousd.core.membership.counts import recompute, update_node
from rendezvousd.core.membership.host import SitOut
from rendezvousd.core.membership.node import Node, NodeUid
from rendezvousd.core.membership.state import MembershipEnd
from rendezvousd.core.round import Round


def hopeless(cause: Cause) -> bool:
    """Return whether no restart can repair this cause, such as an exit code in `--no-retry-exit-codes`."""
    return cause.failure is not None and cause.failure.kind in OPTIONS


def add_cause(job: Job, cause: Cause, now: float) -> Job:
    """Add `cause` to `job.round.causes`, which stay sorted with the likeliest root cause first. If the round was
    running, it breaks now, so all its members must stop their workers. Nothing changes once the root cause is fixed."""
    round_ = job.round
    if job.ending is not None or round_ is None or round_.final:
        return job
    if len(round_.causes) >= CAUSES_MAX and _order(cause) >= _order(round_.causes[-1]):
        return job  # thousands of victims must not sort the causes again
    if (cause.kind.is_failure or cause.kind is CauseKind.NODE_LOST) and job.has_chaos:
        cause = replace(cause, text=f"{cause.text} (after a fault of --chaos)", by_chaos=True)
    causes = tuple(sorted((*round_.causes, cause), key=_order)[:CAUSES_MAX])
    if round_.broken_at is not None:
        return replace(job, round=replace(round_, causes=causes))
    round_ = replace(round_, causes=causes, broken_at=now)
    return recompute(replace(job, round=round_, short_at=None, enough_at=None, waiting_at=None), now)


def restate_cause(job: Job, cause: Cause, now: float) -> Job:
    """Replace the entry of the same worker in `job.round.causes` with `cause`, because its node has reported that
    failure again with more knowledge."""
    round_ = job.round
    if job.ending is not None or round_ is None or round_.final or cause.failure is None:
        return job
    worker = (cause.uid, cause.failure.rank)
    others = tuple(it for it in round_.causes if it.failure is None or (it.uid, it.failure.rank) != worker)
    return add_cause(replace(job, round=replace(round_, causes=others)), cause, now)


def _order(cause: Cause) -> tuple[bool, bool, bool, float]:
    """Return the sort key of a cause. Causes that no restart can repair come first, consequences of other failures
    last. Of those, a timeout comes first, because it closes connections. A lost node counts from its last message, a
    failure from the time when it happened."""
    victim = cause.failure if cause.failure is not None and cause.failure.likely_secondary else None
    return (not hopeless(cause), victim is not None, victim is not None and not timeout_in(victim.text), cause.at)


def end_membership(job: Job, uid: NodeUid, end: MembershipEnd) -> Job:
    """Record in `job.round.ends` how the member `uid` has ended, and count it in `done` if it has succeeded while the
    round ran. The first end that is recorded stands."""
    round_ = job.round
    if round_ is None or uid not in round_.index or uid in round_.ends:
        return job
    done = round_.done + (end is MembershipEnd.SUCCEEDED and round_.broken_at is None and not round_.is_service(uid))
    return replace(job, round=replace(round_, ends=round_.ends.set(uid, end), done=done))


def give_up_seat(job: Job, uid: NodeUid, end: MembershipEnd) -> Job:
    """Record in `job.round.given_up` that the member `uid` has no claim to its seat in this round or the next. If the
    node is still in `job.nodes`, the caller must call `update_node`."""
    round_ = job.round
    if round_ is None or uid not in round_.index or uid in round_.given_up:
        return job
    return replace(job, round=replace(round_, given_up=round_.given_up.set(uid, end)))


def give_up_surplus(job: Job, now: float) -> Job:
    """Take the seats of the members with the highest group ranks, until at most `spec.wanted_nodes` are left. Those
    nodes become spares. This follows an operator's request for fewer nodes."""
    if job.round is None:
        return job
    seated = [seat.uid for seat in job.round.seats if seat.uid not in job.round.given_up]
    for uid in seated[job.spec.wanted_nodes :]:
        job = give_up_seat(job, uid, MembershipEnd.STOPPED)
        if (node := job.nodes.get(uid)) is not None:
            job = update_node(job, node, now)
    return job


def sit_out(job: Job, node: Node, until_at: float, why: SitOut, now: float) -> Job:
    """Take the seat of `node`, and keep it from any seat until `until_at`. People are shown the reason `why`."""
    job = give_up_seat(job, node.uid, MembershipEnd.STOPPED)
    return update_node(job, replace(node, cooling_until_at=until_at, sits_out=why), now)


def has_succeeded(job: Job, uid: NodeUid) -> bool:
    """Return whether all workers of the member `uid` have succeeded in the last round.

    Rule "Success is kept": If all workers of a node succeeded before the round broke, this success stands when the node
    leaves or is lost.
    Why: A finished node has nothing left to lose.
    Checked in tests/daemon/unit/core/failures/test_root_cause.py.

    For example, node a finishes and exits while b still evaluates. The round goes on, and the job succeeds when b does.
    """
    return job.round is not None and job.round.ends.get(uid) is MembershipEnd.SUCCEEDED


def has_saved(node: Node, round_: Round) -> bool:
    """Return whether the workers of `node` have saved their state and exited in the agreed stop of `round_`. A member
    that has not received that round yet still reports the workers of an earlier one."""
    group = node.worker_group
    return group is not None and group.round_uid == round_.uid and group.phase is WorkerGroupPhase.DRAINED


def is_missed(job: Job, uid: NodeUid) -> bool:
    """Return whether the round breaks if this member goes. It does not if all its workers have succeeded, or have saved
    their state for an agreed stop, which others may still do."""
    if job.running is not None and uid in job.running.ends and has_saved(job.nodes[uid], job.running):
        return False
    return not has_succeeded(job, uid)
