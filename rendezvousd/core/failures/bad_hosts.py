"""Keep the standings of a job's hosts in step with its ledger, and announce each change (Standing)."""

from __future__ import annotations

from collections.abc import Container, Mapping
from functools import reduce

from msgspec.structs import replace

from rendezvousd.common.alert_kinds import BAD_NODE
from rendezvousd.common.hosts import BREAKS, NO_START, host_of
from rendezvousd.common.model import Outcome
from rendezvousd.common.text import one_line
from rendezvousd.common.verdicts import LONG_ROUND_S
from rendezvousd.core.diagnosis import alerts
from rendezvousd.core.failures.ledger import Fault, FaultKind, FaultLedger, Outlasted, Standing
from rendezvousd.core.failures.standing import is_in_window, standing
from rendezvousd.core.job import Job
from rendezvousd.core.membership import shape
from rendezvousd.core.membership.cause import CauseKind
from rendezvousd.core.membership.counts import update_node
from rendezvousd.core.membership.host import HostKey, SitOut
from rendezvousd.core.membership.lease_math import pause_s
from rendezvousd.core.membership.node import Node
from rendezvousd.core.round import Round

VERDICTS_MIN = 2
CASES_MAX = 16  # verdicts and suspicions
NODES_PER_VERDICT = 10
TEXT_BYTES = 160
FADED = "it has trained well since its faults"


def shortened(text: str) -> str:
    """Return `text` on one line and cut to TEXT_BYTES, as the fault ledger keeps it."""
    data = one_line(text[: TEXT_BYTES + 1]).encode()
    return data.decode() if len(data) <= TEXT_BYTES else data[:TEXT_BYTES].decode(errors="ignore") + "..."


def add(job: Job, host: HostKey, kind: FaultKind, text: str, now: float) -> Job:
    """Append a fault of this `kind` to the ledger of `host`, such as a failed health check or a slow probe, and
    evaluate all hosts again."""
    fault = Fault(host=host, kind=kind, round=job.watermark.round, text=shortened(text))
    return review(job, job.failures.hosts.aged(now).append(fault), now)


def withdraw(job: Job, faults: list[Fault], why: str, now: float) -> Job:
    """Remove `faults` from the ledger, because they no longer apply, and evaluate all hosts again. The alert that
    clears a host gives `why` as the reason."""
    return (
        review(job, job.failures.hosts.without(faults), now, {fault.host: why for fault in faults}) if faults else job
    )


def review(job: Job, ledger: FaultLedger, now: float, refuted: Mapping[HostKey, str] | None = None) -> Job:
    """Make `ledger` the job's fault ledger, and derive from it which hosts are suspected or bad. Raise an alert for
    each host that is newly suspected, confirmed or cleared. `refuted`: by host, why it is sound after all."""
    ledger = _evaluated(job, ledger, now)
    cleared = list(ledger.cleared)
    for old in job.failures.hosts.cases:
        host = old.fault.host
        new = ledger.case_of(host)
        why = (refuted or {}).get(host, "")
        if why and old.verdict.is_confirmed:
            cleared.append(old.verdict.machine)
        if not why and old.verdict.evidence == BREAKS and now < job.failures.hosts.at + old.lasts_s:
            why = FADED if standing(ledger.of(host)) is None else ""
        if why and new is None:
            job = alerts.add(job, BAD_NODE, f"{host_of(host.name, old.verdict.machine)} is cleared: {why}")
    for case in ledger.cases:
        if _is_news(job.failures.hosts.case_of(case.fault.host), case):
            job = alerts.add(job, BAD_NODE, case.verdict.text)
    if job.failures.hosts.cases and not ledger.cases:
        job = alerts.end(job, BAD_NODE)
    bad = {case.verdict.machine for case in ledger.cases if case.verdict.is_confirmed}
    cleared = [machine for machine in dict.fromkeys(cleared) if machine not in bad]
    return replace(job, failures=replace(job.failures, hosts=replace(ledger, cleared=tuple(cleared[-CASES_MAX:]))))


def has_room(job: Job, *hosts: HostKey) -> bool:
    """Return whether all `hosts` could be declared bad without exceeding the job's limit on bad hosts."""
    return len({*hosts, *(case.fault.host for case in job.failures.hosts.cases if _is_limited(case))}) <= _limit(job)


def _limit(job: Job) -> int:
    """Return how many hosts the job may declare bad at a time: a tenth of its nodes, from VERDICTS_MIN to CASES_MAX. A
    wrong rule or check must not wear down a cluster."""
    return min(max(VERDICTS_MIN, job.spec.wanted_nodes // NODES_PER_VERDICT), CASES_MAX)


def _is_limited(case: Standing | None) -> bool:
    return case is not None and (case.verdict.is_confirmed or case.verdict.evidence == NO_START)


def _is_news(old: Standing | None, new: Standing) -> bool:
    if old is None or old.verdict.evidence != new.verdict.evidence:
        return True
    return new.verdict.is_confirmed and not old.verdict.is_confirmed


def _evaluated(job: Job, ledger: FaultLedger, now: float) -> FaultLedger:
    """Age the faults of `ledger` to `now`, drop those that are too old, and derive `cases`: the hosts that are
    suspected or bad. Hosts beyond the limit on bad hosts stay suspects."""
    ledger = ledger.aged(now)
    ledger = replace(ledger, faults=tuple(filter(is_in_window, ledger.faults)))
    found = [case for record in ledger.by_host().values() if (case := standing(record)) is not None]
    found.sort(key=lambda case: (-case.severity, not _is_limited(job.failures.hosts.case_of(case.fault.host))))
    cases = []
    for place, case in enumerate(found[:CASES_MAX]):
        verdict = case.verdict
        old = job.failures.hosts.case_of(case.fault.host)
        if place >= _limit(job):
            verdict = replace(verdict, is_confirmed=False, may_exit=False)
        elif old is not None and verdict.is_confirmed and not _is_news(old, case):
            # Another text would be another event.
            verdict = replace(verdict, reason=old.verdict.reason, fault_chars=old.verdict.fault_chars)
        cases.append(replace(case, verdict=verdict))
    return replace(ledger, cases=tuple(cases))


# ------------------------------------------------------------------------------------------- other launchers


def adopt(job: Job, kept: FaultLedger, number: int, now: float) -> Job:
    """Merge the fault ledger `kept`, which a node has returned from an earlier daemon and which covers the rounds up to
    `number`, with the job's later faults. It raises no alert, because that daemon has."""
    known = {(fault.host.name, fault.round) for fault in kept.faults}
    faults = list(replace(kept, at=job.began_at).aged(now).faults)
    faults += (
        fault
        for fault in job.failures.hosts.aged(now).faults
        if fault.round > number or (fault.is_in_row and (fault.host.name, fault.round) not in known)
    )
    ledger = reduce(FaultLedger.append, faults, FaultLedger(at=now, cleared=kept.cleared))
    return replace(job, failures=replace(job.failures, hosts=_evaluated(job, ledger, now)))


def is_named(host: HostKey, node: Node) -> bool:
    """Return whether the ledger's key `host` refers to `node`: it has the node's name, and the same machine or an
    unknown one."""
    return host.name == node.name and host.machine in ("", node.machine)


def inherit(job: Job, node: Node, now: float) -> Job:
    """File the faults of earlier launchers on the same machine under the key of `node`.

    A scheduler gives a bad host back, in a pod with another name. So a new launcher inherits the record of its machine,
    unless the earlier one still lives, or both were alive at its last fault. A name on another machine inherits none.
    """
    if not job.failures.hosts.faults:
        return job
    key = node.key
    near = {fault.host: fault for fault in job.failures.hosts.faults if fault.host.machine in ("", key.machine)}
    hosts = [host for host, last in near.items() if host != key and _is_heir(job, node, last)]
    if not hosts:
        return job
    ledger = job.failures.hosts.amend([fault for fault in job.failures.hosts.faults if fault.host in hosts], host=key)
    cases = (
        replace(case, fault=replace(case.fault, host=key)) if case.fault.host in hosts else case
        for case in ledger.cases
    )
    return review(replace(job, failures=replace(job.failures, hosts=replace(ledger, cases=tuple(cases)))), ledger, now)


def _is_heir(job: Job, node: Node, last: Fault) -> bool:
    if not last.host.machine:
        return last.host.name == node.name
    if node.started_at is None or job.recovering is not None:
        return False
    has_come_later = node.started_at >= job.failures.hosts.at - last.age_s
    return has_come_later and not any(other.key == last.host for other in job.nodes.values())


def with_pause(job: Job, node: Node, now: float) -> Node:
    """Return a newly admitted `node` with `cooling_until_at` set, if its host still has to sit out for a recent
    fault."""
    for fault in job.failures.hosts.of(node.key):
        until_at = job.failures.hosts.at - fault.age_s + pause_s(job.spec.timing, fault.pause - 1)
        if fault.pause and now < until_at:
            node = replace(node, cooling_until_at=until_at, sits_out=fault.sit_out)
    return node


def end_pauses_of(job: Job, hosts: Container[HostKey], now: float) -> Job:
    """Let the nodes on `hosts` get seats again at once, if they sit out because their workers failed."""
    for node in list(job.nodes.values()):
        if node.cooling_until_at is not None and node.sits_out is not SitOut.UNREACHABLE and node.key in hosts:
            job = update_node(job, replace(node, cooling_until_at=None), now)
    return job


def end_pauses(job: Job, now: float) -> Job:
    """Let nodes that sit out for failed workers get seats again at once, if the job cannot form a round without them. A
    node whose workers no longer start keeps its pause, because its tries use no restart."""
    if not job.gathering or job.cause_open or not job.counts.suspended or not shape.is_short(job):
        return job
    for node in list(job.nodes.values()):
        if node.cooling_until_at is None or node.sits_out is SitOut.UNREACHABLE:
            continue
        case = job.case_of(node)
        if case is None or case.verdict.evidence != NO_START:
            job = update_node(job, replace(node, cooling_until_at=None), now)
    return job


# ------------------------------------------------------------------------------------------------------ time


def settle(job: Job, now: float) -> Job:
    """Update the standings of suspected and bad hosts as time passes. A round that runs for long enough with or without
    such a host clears or confirms it, and old standings expire."""
    for case in job.failures.hosts.cases:
        if job.round is not None and _is_tested(job, case) and _is_outlasted(job, job.round, case, now):
            return settle(_conclude(job, job.round, case, now), now)
        if case.fault.kind is FaultKind.NO_START and not case.fault.outlasted and _has_waited_in_vain(job):
            return settle(
                review(job, job.failures.hosts.amend([case.fault], outlasted=Outlasted.WITHOUT_RANKS), now), now
            )
        if now >= _ends_at(job, case):
            return settle(review(job, job.failures.hosts, now), now)
    return job


def due_at(job: Job) -> float | None:
    """Return when the standing of a suspected or bad host next expires, or the running round has lasted long enough to
    test it. None: no timer is needed."""
    if job.running is None or not job.failures.hosts.cases:
        return None
    tests = (_outlasted_at(job, job.running, case) for case in job.failures.hosts.cases if _is_tested(job, case))
    return min([*tests, *(_ends_at(job, case) for case in job.failures.hosts.cases)])


def _ends_at(job: Job, case: Standing) -> float:
    return job.failures.hosts.at + case.lasts_s + 1  # the second keeps rounding from repeating the review


def _is_tested(job: Job, case: Standing) -> bool:
    """Return whether the last round is a test of the suspected host in `case`: it began after the fault, has not
    broken, and has not been evaluated for it yet."""
    if case.outlasted_after_s is None or job.round is None or job.round.causes:
        return False
    return job.round.number > max(case.fault.round, case.fault.tested_round)


def _outlasted_at(job: Job, round_: Round, case: Standing) -> float:
    assert case.outlasted_after_s is not None
    awaits_step = case.fault.kind is FaultKind.NO_START and job.failures.streak.has_steps
    return round_.sealed_at + case.outlasted_after_s + (LONG_ROUND_S if awaits_step else 0.0)


def _is_outlasted(job: Job, round_: Round, case: Standing, now: float) -> bool:
    is_of_start = case.fault.kind is FaultKind.NO_START
    if job.ending is not None:
        has_succeeded = job.ending.outcome is Outcome.SUCCEEDED
        return is_of_start and has_succeeded and job.ending.at - round_.sealed_at >= case.fault.ran_s
    holder = job.nodes.get(round_.members[min(case.fault.group_rank, len(round_.index) - 1)].uid)
    has_begun = holder is not None and holder.work is not None and holder.work.for_failures.begun_round == round_.number
    return (has_begun and is_of_start) or now >= _outlasted_at(job, round_, case)


def _conclude(job: Job, round_: Round, case: Standing, now: float) -> Job:
    """Record that `round_` has lasted longer than the fault in `case` let earlier rounds last. If the host had a seat,
    that speaks for it, and its failed starts are withdrawn. If it had none, that speaks against it."""
    host = case.fault.host
    record = job.failures.hosts.of(host)
    if not any(node.key == host for node in job.nodes.values() if node.uid in round_.index):
        outlasted = Outlasted.ELSEWHERE if case.fault.group_rank < len(round_.index) else Outlasted.WITHOUT_RANKS
    elif case.fault.kind is FaultKind.NO_START:
        starts = [fault for fault in record if fault.kind is FaultKind.NO_START or fault.error == case.fault.error]
        return withdraw(job, starts, "its workers start again", now)
    else:
        outlasted = Outlasted.HERE
    return review(job, job.failures.hosts.amend(record, outlasted=outlasted, tested_round=round_.number), now)


def _has_waited_in_vain(job: Job) -> bool:
    return job.ending is not None and job.ending.cause is not None and job.ending.cause.kind is CauseKind.JOIN_TIMEOUT
