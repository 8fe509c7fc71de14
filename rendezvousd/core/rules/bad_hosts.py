"""Give the verdict "bad host", confirm it, and take it back (Bad host).

    evidence   given after                      confirmed when                       taken back when
    unfit      a minute of failed checks        at once                              it passes, or most nodes fail
    slow       three slow probes                at once                              never
    breaks     two broken rounds in a row       a far longer round runs without it   its error comes elsewhere
    no-start   one failure at the start         a round starts without it            the same, or its workers start

rules.flaky_hosts finds the last two in a broken round. A verdict ends after a day.
"""

from __future__ import annotations

import math

from immutables import Map
from msgspec.structs import replace

from rendezvousd.common.hosts import NO_START, UNFIT, BadHost, host_of
from rendezvousd.common.model import Outcome
from rendezvousd.common.text import cut
from rendezvousd.common.vitals import BAD_NODE
from rendezvousd.core.health import BUILT_IN
from rendezvousd.core.host_record import MOST_NODES, Case, Fault, HostRecord
from rendezvousd.core.model import CauseKind, Job, Node, NodeUid, Round
from rendezvousd.core.rules import alerts
from rendezvousd.core.streak import LONG_ROUND_S

UNFIT_S = 60.0  # a GPU can be reset within this time
UNFIT_TIMED = 64  # nodes at a time
JUDGED = math.inf  # in place of the time for that
REASON_BYTES = 200
# A round is past a fault after this many times the length of the rounds that the fault broke, and after SETTLE_S more.
LONGER = 3
SETTLE_S = 30.0


def age_s(job: Job, now: float) -> float:
    """Return the job's age, as its Streak counts it."""
    return job.work.streak.age_s + now - (job.began_at if job.work.streak_at is None else job.work.streak_at)


def with_record(job: Job, record: HostRecord) -> Job:
    return replace(job, work=replace(job.work, streak=replace(job.work.streak, hosts=record)))


def give(job: Job, node: Node, evidence: str, reason: str, now: float, fault: Fault | None = None) -> Job:
    """Return the job with a verdict about the host of this node, if the limit allows one.

    Rule "Bad host": A host is bad if it stays unfit, stays slow, alone breaks two rounds in a row, or can no longer
    start its workers. Rounds then prefer a spare. Where the script may be at fault, the verdict is confirmed only when
    the job has got further without the host. A job has verdicts for a tenth of its nodes, at least 2 and at most 16.
    Why: A scheduler gives a bad host back, and a fault of the script must not wear down a cluster.
    Checked in tests/sim/test_bad_hosts.py.
    """
    job = with_record(job, job.hosts.without_old(age_s(job, now)))
    known = job.hosts.case_of(node.key)
    if not job.hosts.has_room(node.key, job.spec.wanted_nodes) or (known and known.verdict.evidence == evidence):
        return job
    verdict = BadHost(
        node_name=node.name,
        machine=node.machine or node.name,
        evidence=evidence,
        reason=cut(reason, REASON_BYTES).replace("\n", " "),
        is_confirmed=fault is None or (known is not None and known.verdict.is_confirmed),
        may_exit=evidence == UNFIT,
    )
    case = Case(verdict=verdict, at_s=age_s(job, now), round=job.watermark.round, fault=fault)
    return alerts.add(with_record(job, job.hosts.with_case(case)), BAD_NODE, verdict.text)


def take_back(job: Job, case: Case, why: str) -> Job:
    job = with_record(job, job.hosts.without_case(case))
    job = alerts.add(job, BAD_NODE, f"{host_of(case.verdict.node_name, case.verdict.machine)} is cleared: {why}")
    return job if job.hosts.cases else alerts.end(job, BAD_NODE)


def note(job: Job, uid: NodeUid, now: float) -> Job:
    """Return the job after a report of this node: it may have become unfit, or fit again."""
    node = job.nodes.get(uid)
    if node is None or node.health is None or job.ending is not None:
        return job
    timers = job.work.unfit_due_at
    if node.health.findings:
        is_timed = uid in timers or len(timers) >= UNFIT_TIMED
        return job if is_timed else _with_timer(job, uid, now + _unfit_s(job))
    if uid in timers:
        job = _with_timer(job, uid, None)
    case = job.case_of(node)
    if case is None or case.verdict.evidence != UNFIT or node.health.is_checking:
        return job
    return take_back(job, case, "it is no longer unfit")


def settle(job: Job, now: float) -> Job:
    """Return the job after all that the passing of time proves about its hosts."""
    if job.hosts.cases and (record := job.hosts.without_old(age_s(job, now))) != job.hosts:
        job = with_record(job, record)
    for case in job.hosts.cases:
        if job.round is not None and _is_tested(job, case) and _is_past_fault(job, job.round, case, now):
            job = _conclude(job, job.round, case)
        elif case.verdict.evidence == NO_START and _has_waited_in_vain(job):
            job = _confirm(job, case, may_exit=case.verdict.may_exit)
    return _settle_unfit(job, now) if job.work.unfit_due_at else job


def due_at(job: Job) -> float | None:
    """Return when `settle` has something to do. None: only after a report."""
    instants = [at for at in job.work.unfit_due_at.values() if at != JUDGED]
    if job.running is not None:
        instants += [_past_fault_at(job, job.running, case) for case in job.hosts.cases if _is_tested(job, case)]
    return min(instants, default=None)


def _unfit_s(job: Job) -> float:
    return min(UNFIT_S, job.spec.timing.join_s / 2)


def _with_timer(job: Job, uid: NodeUid, at: float | None) -> Job:
    timers = job.work.unfit_due_at
    return replace(job, work=replace(job.work, unfit_due_at=timers.delete(uid) if at is None else timers.set(uid, at)))


def _settle_unfit(job: Job, now: float) -> Job:
    job = _time_again(job, now)
    for uid, at in sorted(job.work.unfit_due_at.items()):
        if now >= at or uid not in job.nodes:
            job = _judge_unfit(job, NodeUid(uid), now)
    return _time_again(job, now)


def _time_again(job: Job, now: float) -> Job:
    """Give all unfit nodes a new minute if the answer may have changed. After a fault of all, they pass one by one."""
    basis = (_are_most_unfit(job), bool(job.distrusted), job.hosts.has_room(MOST_NODES, job.spec.wanted_nodes))
    if basis == job.work.unfit_basis:
        return job
    timers = Map(dict.fromkeys(job.work.unfit_due_at, now + _unfit_s(job)))
    return replace(job, work=replace(job.work, unfit_due_at=timers, unfit_basis=basis))


def _are_most_unfit(job: Job) -> bool:
    return 2 * job.counts.unfit > len(job.nodes)


def _judge_unfit(job: Job, uid: NodeUid, now: float) -> Job:
    node = job.nodes.get(uid)
    if node is None or node.health is None or job.ending is not None:
        return _with_timer(job, uid, None)
    job = _with_timer(job, uid, JUDGED)
    # A site's command may be wrong, so it counts only if other nodes pass it. Built-in checks have the rule Distrust.
    is_built_in = any(finding.check in BUILT_IN - job.distrusted for finding in node.health.findings)
    if node.unfit and (is_built_in or not _are_most_unfit(job)):
        return give(job, node, UNFIT, f"it stays unfit: {node.unfit}", now)
    case = job.case_of(node)
    if case is not None and case.verdict.evidence == UNFIT and (job.counts.unfit > 1 or not node.unfit):
        return take_back(job, case, "most nodes fail their checks")
    return job


def _is_tested(job: Job, case: Case) -> bool:
    """Return whether the last round can still show something about this case."""
    return case.fault is not None and job.round is not None and job.round.number > case.round and not job.round.causes


def _past_fault_at(job: Job, round_: Round, case: Case) -> float:
    assert case.fault is not None
    awaits_step = case.verdict.evidence == NO_START and job.work.streak.has_steps
    return round_.sealed_at + LONGER * case.fault.ran_s + (LONG_ROUND_S if awaits_step else SETTLE_S)


def _is_past_fault(job: Job, round_: Round, case: Case, now: float) -> bool:
    assert case.fault is not None
    if job.ending is not None:
        return job.ending.outcome is Outcome.SUCCEEDED and job.ending.at - round_.sealed_at >= case.fault.ran_s
    holder = job.nodes.get(round_.seats[min(case.fault.group_rank, len(round_.seats) - 1)].uid)
    has_begun = holder is not None and holder.work is not None and holder.work.begun_round == round_.number
    return (has_begun and case.verdict.evidence == NO_START) or now >= _past_fault_at(job, round_, case)


def _conclude(job: Job, round_: Round, case: Case) -> Job:
    """Return the job whose round has got further than the fault of this case let the earlier ones."""
    assert case.fault is not None
    has_same_ranks = case.fault.group_rank < len(round_.seats)
    case = replace(case, round=round_.number)
    job = with_record(job, job.hosts.with_case(case))
    is_member = any(node.key == case.host for node in job.nodes.values() if node.uid in round_.index)
    if case.verdict.evidence != NO_START:
        return job if is_member else _confirm(job, case, may_exit=False)
    # The script starts, so this error says nothing against it if the next host has it too.
    faults = tuple(fault for fault in job.hosts.faults if fault.host != case.host)
    job = with_record(job, replace(job.hosts, faults=faults))
    if is_member:
        return take_back(job, case, "its workers start again")
    return _confirm(job, replace(case, waits_since_s=0.0), may_exit=has_same_ranks)


def _confirm(job: Job, case: Case, *, may_exit: bool) -> Job:
    confirmed = replace(case, verdict=replace(case.verdict, is_confirmed=True, may_exit=may_exit))
    if confirmed in job.hosts.cases:
        return job
    job = with_record(job, job.hosts.with_case(confirmed))
    return job if case.verdict.is_confirmed else alerts.add(job, BAD_NODE, confirmed.verdict.text)


def _has_waited_in_vain(job: Job) -> bool:
    return job.ending is not None and job.ending.cause is not None and job.ending.cause.kind is CauseKind.JOIN_TIMEOUT
