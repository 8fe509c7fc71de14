"""Which nodes have broken a round, and with which errors (First and alone)."""

from __future__ import annotations

from rendezvousd.common.model import ALONE, NOT_FINITE, PRELOAD, PROBED, SPAWN
from rendezvousd.common.resumes import may_follow_from_resume
from rendezvousd.common.verdicts import HANG, Recap, error_of
from rendezvousd.core.exit_text import timeout_in
from rendezvousd.core.job import Job
from rendezvousd.core.membership.breaking import hopeless
from rendezvousd.core.membership.cause import CAUSES_MAX, Cause, CauseKind
from rendezvousd.core.membership.node import NodeUid
from rendezvousd.core.membership.state import MembershipEnd, Seat
from rendezvousd.core.round import Round

ALONE_S = 1.0  # nodes that fail within this time have probably met the same fault of the network
# Each has its own error, so that a dead host neither clears nor excuses another host whose workers are killed.
_ERRORS_OF_HOSTS = {CauseKind.NODE_LOST: error_of("lost node"), CauseKind.HARDWARE: error_of("hardware")}


def has_own_rule(job: Job, round_: Round) -> bool:
    """Return whether the failure that broke `round_` is repeated without using a restart by a special rule: a failed
    preload, a step with gradients that are not finite, a probe, a refused world size, or a growth that
    has failed."""
    return round_.number == job.scaling.sizes.excused_round or is_repeated_on_purpose(job, round_)


def is_repeated_on_purpose(job: Job, round_: Round) -> bool:
    """Return whether one of the rules of `has_own_rule` applies that the workers themselves have invoked."""
    cause = round_.causes[0]
    if cause.failure is not None and cause.failure.kind in (PRELOAD, NOT_FINITE, PROBED):
        return True
    return cause.kind.is_failure and bool(job.node_counts) and len(round_.seats) not in job.node_counts


def is_fault(job: Job, round_: Round) -> bool:
    """Return whether the end of this round can count against a host."""
    cause = round_.causes[0]
    is_unwanted = cause.kind.is_failure or cause.kind in _ERRORS_OF_HOSTS
    return is_unwanted and not hopeless(cause) and not has_own_rule(job, round_)


def to_blame(job: Job, round_: Round) -> dict[NodeUid, Cause]:
    """Return the nodes to blame for `round_`, each with its first failure: those that have failed by themselves, and
    not as victims of a peer. The result is empty if they are many, because the script is then the likelier reason.

    One node is always few, and several are if they are less than half of their kind. An exception also counts if its
    worker ends after the order to stop, because the first node that meets a bug of the script is merely the quickest.
    A worker that could not be started is always the node's problem, and so is a fault of its hardware.
    """
    root = round_.causes[0]
    if root.kind is CauseKind.NODE_LOST and sum(end is MembershipEnd.LOST for end in round_.ends.values()) != 1:
        return {}
    if root.kind in _ERRORS_OF_HOSTS:
        return {root.uid: root} if root.uid in round_.index else {}
    if len(round_.causes) >= CAUSES_MAX and _is_own(round_.causes[-1]):
        return {}
    if _has_lost_network_alone(job, round_):
        return {root.uid: root}
    own = {cause.uid: cause for cause in reversed(round_.causes) if _is_own(cause)}
    count = len(failing(job, round_))
    if count == 1 or 2 * count < len(of_its_kind(round_, root.uid)):
        return own
    return {cause.uid: cause for cause in round_.causes if is_spawn(cause)}


def of_its_kind(round_: Round, uid: NodeUid) -> list[Seat]:
    """Return the seats of the members that run the same command as the member `uid`: those of its service, or else all
    that train."""
    if not round_.is_service(uid):
        return list(round_.seats)
    return [seat for seat in round_.services if seat.role == round_.seat_of(uid).role]


def has_no_peer(job: Job, round_: Round, uid: NodeUid) -> bool:
    """Return whether no other member and no spare runs the command of this member. Nothing then shows whether a fault
    belongs to its host."""
    if len(of_its_kind(round_, uid)) > 1:
        return False
    service = round_.seat_of(uid).role if round_.is_service(uid) else ""
    return sum((node.spec.role if node.spec.is_service else "") == service for node in job.nodes.values()) <= 1


def _has_lost_network_alone(job: Job, round_: Round) -> bool:
    """Return whether the root cause is an error of the network on one node, and no other node has failed before it or
    within ALONE_S after it.

    Rule "First and alone": A node that fails first and alone with an error of the network has a fault. Such faults make
    it a suspect, but lead neither to a verdict nor to a smaller job.
    Why: Its link may be broken, but so may that of its peer, or a switch.
    Checked in tests/daemon/sim/test_blame.py.

    For example, b fails with a reset connection, and its peers fail only seconds later. That counts as a fault of b.
    """
    root = round_.causes[0]
    failure = root.failure
    if failure is None or not is_victim(root) or root.kind is not CauseKind.WORKER_FAILED or len(round_.index) == 1:
        return False
    if timeout_in(failure.text) or failure.kind == ALONE or MembershipEnd.SUCCEEDED in round_.ends.values():
        return False  # it has waited for a peer that was busy, or had finished
    if any(cause.uid != root.uid and cause.at < root.at + ALONE_S for cause in round_.causes):
        return False
    recaps = (recap_of(job, round_, seat.uid) for seat in round_.seats)
    return not any(recap is not None and recap.late_error for recap in recaps)


def failing(job: Job, round_: Round) -> set[NodeUid]:
    """Return the nodes whose workers have failed by themselves in `round_`, and not as victims of a peer. If they are
    too many for the list of causes, return all that train."""
    if len(round_.causes) >= CAUSES_MAX and _is_own(round_.causes[-1]):
        return {seat.uid for seat in round_.seats}
    return {cause.uid for cause in round_.causes if _is_own(cause)} | _late_raisers(job, round_)


def is_victim(cause: Cause) -> bool:
    """Return whether the failure in `cause` probably only follows from that of another worker, as a broken collective
    does."""
    return cause.failure is not None and cause.failure.likely_secondary and not is_spawn(cause)


def is_spawn(cause: Cause) -> bool:
    """Return whether `cause` is a worker that could not be started."""
    return cause.failure is not None and cause.failure.kind == SPAWN


def error_in(cause: Cause) -> int:
    """Return a digest that identifies the error in `cause`, so that rounds that fail alike can be recognised. 0: the
    worker was killed from outside."""
    failure = cause.failure
    if cause.kind in _ERRORS_OF_HOSTS:
        return _ERRORS_OF_HOSTS[cause.kind]
    if failure is None or cause.kind is CauseKind.WORKER_HUNG:
        return HANG
    if failure.kind == SPAWN or may_follow_from_resume(failure.kind, failure.signal):
        return error_of(failure.text, failure.exit_code, failure.signal)
    return 0


def recap_of(job: Job, round_: Round, uid: NodeUid) -> Recap | None:
    """Return the member's report of how far its workers got in `round_`. None: it has reported none."""
    node = job.nodes.get(uid)
    if node is None or node.work is None or node.worker_group is None or node.worker_group.round_uid != round_.uid:
        return None
    return node.work.for_failures.recap


def is_stranded(job: Job, round_: Round, uid: NodeUid) -> bool:
    """Return whether the member `uid` has a step saved by `--rescue` that it cannot hand over, so that replacing it
    would lose that step."""
    recap = recap_of(job, round_, uid)
    return recap is not None and recap.is_stranded


def _is_own(cause: Cause) -> bool:
    return cause.kind.is_failure and bool(cause.uid) and not is_victim(cause)


def _late_raisers(job: Job, round_: Round) -> set[NodeUid]:
    error = error_in(round_.causes[0])
    recaps = {seat.uid: recap_of(job, round_, seat.uid) for seat in round_.seats}
    return {uid for uid, recap in recaps.items() if error and recap is not None and recap.late_error == error}
