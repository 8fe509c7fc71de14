"""Find what a broken round shows about its hosts (Flaky host, No start)."""

from __future__ import annotations

from msgspec import Struct
from msgspec.structs import replace

from rendezvousd.common.hosts import BREAKS, NO_START
from rendezvousd.common.verdicts import error_of
from rendezvousd.core import shape
from rendezvousd.core.host_record import MOST_NODES, Case, Fault
from rendezvousd.core.lease_math import pause_s
from rendezvousd.core.model import Cause, CauseKind, Job, MembershipEnd, Node, Round
from rendezvousd.core.rules import bad_hosts, health, suspects, verdicts

# Each has its own error, so that a dead host neither clears nor excuses another host whose workers are killed.
_ERRORS_OF_HOSTS = {CauseKind.NODE_LOST: error_of("lost node"), CauseKind.HARDWARE: error_of("hardware")}


class Outcome(Struct, frozen=True):
    job: Job
    pauses: tuple[tuple[Node, float], ...] = ()  # the nodes that cannot start, with the seconds that each sits out
    is_replaced: bool = False  # the only cause has just got a verdict, and a spare takes its seat
    is_in_vain: bool = False  # the job needs these nodes, and has tried them for its join timeout


def judge(job: Job, round_: Round, now: float) -> Outcome:
    """Return what follows for the hosts from a round that has its verdict about outages and rescues."""
    cause = round_.causes[0]
    is_fault = cause.kind.is_failure or cause.kind in (CauseKind.HARDWARE, CauseKind.NODE_LOST)
    has_other_rule = suspects.hopeless(cause) or verdicts.has_own_rule(job, round_, cause)
    if job.work.streak.round != round_.number or not is_fault or has_other_rule:
        return Outcome(job)
    job = bad_hosts.with_record(job, job.hosts.without_old(job.work.streak.age_s))
    culprits = _culprits(job, round_)
    faults = [_fault(job, round_, own, node) for node, own in culprits] or [_fault(job, round_, cause, None)]
    for fault in faults:
        job = _add_fault(job, round_, fault)
    last = job.hosts.last
    if culprits and all(_cannot_start(job, round_, node, own) for node, own in culprits):
        outcome = _sit_out(job, round_, culprits, now)
        if outcome is not None:
            return outcome
    if _blames_no_host(job, [node for node, _ in culprits]):
        return Outcome(job)
    job = bad_hosts.with_record(job, replace(job.hosts, last=faults[0] if len(culprits) == 1 else None))
    if len(culprits) != 1 or last is None or last.host != faults[0].host or _is_of_script(job, round_, last):
        return Outcome(job)
    return _after_row(job, round_, culprits[0][0], replace(faults[0], ran_s=max(faults[0].ran_s, last.ran_s)), now)


def _culprits(job: Job, round_: Round) -> list[tuple[Node, Cause]]:
    """Return the few nodes that have broken the round, each with its first failure. Empty: most nodes have."""
    cause = round_.causes[0]
    if cause.kind is CauseKind.NODE_LOST:
        is_alone = sum(end is MembershipEnd.LOST for end in round_.ends.values()) == 1
        return [(loss.node, cause) for loss in job.losses if is_alone and loss.node.uid == cause.uid][-1:]
    first = {own.uid: own for own in reversed(round_.causes)}
    return [(job.nodes[uid], first[uid]) for uid in sorted(suspects.to_blame(round_)) if uid in job.nodes]


def _fault(job: Job, round_: Round, cause: Cause, node: Node | None) -> Fault:
    assert round_.broken_at is not None
    recap = verdicts.recap_of(job, round_, cause.uid)
    return Fault(
        host=MOST_NODES if node is None else node.key,
        error=verdicts.error_in(cause) if cause.kind.is_failure else _ERRORS_OF_HOSTS[cause.kind],
        group_rank=round_.index.get(cause.uid, 0),
        ran_s=max(round_.broken_at - round_.sealed_at, recap.ran_s if recap is not None else 0.0),
        at_s=job.work.streak.age_s,
    )


def _add_fault(job: Job, round_: Round, fault: Fault) -> Job:
    """Return the job that remembers this fault, without the verdicts that it refutes."""
    job = bad_hosts.with_record(job, job.hosts.with_fault(fault))
    for case in job.hosts.cases:
        if why := _refutation(job, round_, case, fault):
            job = bad_hosts.take_back(job, case, why)
    return job


def _refutation(job: Job, round_: Round, case: Case, fault: Fault) -> str:
    """Return why a new fault clears the host of an earlier case. Empty: it does not."""
    if case.fault is None or case.host == fault.host or case.fault.error != fault.error:
        return ""
    if case.verdict.evidence == NO_START and case.verdict.is_confirmed:
        return ""
    if fault.host != MOST_NODES and fault.group_rank == case.fault.group_rank:
        return "the fault has followed its ranks to the next host"
    is_common = fault.host == MOST_NODES or job.hosts.is_widespread(fault, len(round_.seats))
    return "most nodes have the same fault" if is_common else ""


def _is_of_script(job: Job, round_: Round, fault: Fault) -> bool:
    return job.hosts.follows_rank(fault) or job.hosts.is_widespread(fault, len(round_.seats))


def _blames_no_host(job: Job, nodes: list[Node]) -> bool:
    """Return whether the round was a try of an outage, or a disk that is full for all may be the reason."""
    outage = job.work.streak.outage
    was_try = job.work.streak.was_free and outage is not None and outage.tries > 0
    return was_try or any(node.is_stranded for node in nodes)


def _after_row(job: Job, round_: Round, node: Node, fault: Fault, now: float) -> Outcome:
    """Return the job in which this node was the only cause of the last two broken rounds.

    Rule "Flaky host": A host that alone breaks two rounds in a row, however long they were, may be bad. If a spare
    takes its seat, that failure uses no restart. A fault that follows a rank to the next host, or that most nodes
    have, blames none.
    Why: A host that crashes once an hour would use up the restarts beside an idle spare.
    Checked in tests/sim/test_bad_hosts.py.
    """
    is_alone = len(round_.seats) == 1 and len(job.nodes) <= 1
    if is_alone or job.case_of(node) or _is_of_script(job, round_, fault) or job.hosts.was_everywhere(fault):
        return Outcome(job)
    job = bad_hosts.give(job, node, BREAKS, "it alone has broken two rounds in a row", now, fault)
    is_judged = job.case_of(node) is not None
    return Outcome(job, is_replaced=is_judged and job.spec.max_restarts > 0 and health.has_spare_for(job, node))


def _cannot_start(job: Job, round_: Round, node: Node, cause: Cause) -> bool:
    if cause.failure is None or not cause.failure.at_start or not cause.kind.is_failure or len(round_.seats) == 1:
        return False
    if not job.spec.max_restarts or pause_s(job.spec.timing, 0) <= 0:
        return False
    keeps_step = node.is_stranded and job.work.streak.was_free  # a spare could not get it
    return not keeps_step and not _is_of_script(job, round_, _fault(job, round_, cause, node))


def _sit_out(job: Job, round_: Round, culprits: list[tuple[Node, Cause]], now: float) -> Outcome | None:
    """Return the pauses of these nodes. None: the job has reached its limit on verdicts.

    Rule "No start": If a node has trained, and its workers now fail at their start while those of the others do not, it
    sits out and tries again. This uses no restart. A job that needs the node fails after its join timeout.
    Why: A container that has lost its GPUs would use up the restarts within seconds.
    Checked in tests/sim/test_bad_hosts.py.
    """
    age_s = job.work.streak.age_s
    pauses = []
    waited_s = 0.0
    for node, cause in culprits:
        fault = _fault(job, round_, cause, node)
        job = bad_hosts.give(job, node, NO_START, f"its workers no longer start: {cause.text}", now, fault)
        case = job.case_of(node)
        if case is None:
            return None
        pauses.append((node, pause_s(job.spec.timing, case.tries)))
        since_s = case.waits_since_s or age_s
        waited_s = max(waited_s, age_s - since_s)
        case = replace(case, round=round_.number, fault=fault, tries=case.tries + 1, waits_since_s=since_s)
        job = bad_hosts.with_record(job, job.hosts.with_case(case))
    is_needed = shape.usable_without(job, {node.uid for node, _ in culprits}) < job.spec.min_nodes
    return Outcome(job, tuple(pauses), is_in_vain=is_needed and waited_s >= job.spec.timing.join_s)
