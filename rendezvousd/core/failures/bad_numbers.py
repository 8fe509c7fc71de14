"""Retry a step whose gradients are not finite, and find a replica that differs (Retry, Odd replica)."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable

from immutables import Map
from msgspec.structs import replace

from rendezvousd.common.alert_kinds import BAD_NODE, GRADIENTS, HEALED, REPLICA
from rendezvousd.common.model import DIVERGED, NOT_FINITE, RescueState
from rendezvousd.common.vitals import Alert, RefusedUpdate, ReplicaSum
from rendezvousd.core.diagnosis import alerts
from rendezvousd.core.diagnosis.state import Repair, Retry
from rendezvousd.core.failures import bad_hosts, round_faults, spares
from rendezvousd.core.failures.ledger import PASSING_NAN, FaultKind
from rendezvousd.core.job import Examined, Job
from rendezvousd.core.membership.cause import Cause
from rendezvousd.core.membership.host import HostKey
from rendezvousd.core.membership.node import Node
from rendezvousd.core.round import Round


def note_success(job: Job, now: float) -> Job:
    """Count the retried step as passed if all workers of the round have succeeded."""
    round_, retry = job.round, job.diagnosis.retry
    if round_ is None or retry is None or job.ending is not None or round_.done != len(round_.seats):
        return job
    return _passed(job, retry.step + 1, now)


def examine(job: Job, round_: Round, now: float) -> Examined:
    """Blame a step whose update a worker has refused, and decide whether the job tries that step again.

    Rule "Retry": A step whose gradients are not finite is tried again, which uses no restart. If that fails too, the
    job ends, unless one node was the only known origin and a spare can try. A fault counts for its node only
    when a retry has passed, and a suspect with two faults gives its seat to a spare. A fault that has not returned
    leads to a verdict only beyond chance.
    Why: A fault of the hardware rarely returns at the same step, and one of the data or the model mostly does.
    Checked in tests/daemon/unit/core/diagnosis/test_vitals.py.

    For example, step 700 has a NaN from rank 5. The job restarts for free. If step 700 is finite this time, the fault
    counts against the node of rank 5.
    """
    retry = job.diagnosis.retry
    if retry is not None and (retry.round == round_.number or round_.done == len(round_.seats)):
        return job, None
    first = round_.causes[0]
    cause = next((it for it in round_.causes if it.failure is not None and it.failure.kind == NOT_FINITE), None)
    # A collective that another failure has cut short may leave any numbers.
    if cause is None or not (cause is first or (first.failure is not None and first.failure.likely_secondary)):
        return job, None
    nodes = (it for it in job.nodes.values() if it.worker_group and it.worker_group.round_uid == round_.uid)
    refused = sorted(
        (it for node in nodes if node.work for it in node.work.for_diagnosis.vitals.refused), key=lambda it: it.rank
    )
    return _decide(job, round_, cause, refused, now) if refused else (job, None)


def _decide(job: Job, round_: Round, cause: Cause, refused: list[RefusedUpdate], now: float) -> Examined:
    step = min(it.step for it in refused)
    job = _passed(job, step, now)
    last, origins = job.diagnosis.retry, tuple(it for it in refused if it.is_origin and it.step == step)
    where = f" from {alerts.named(round_, (it.rank for it in origins))}" if origins else ""
    what = f"step {step} has gradients that are not finite"
    if last is None:  # a new leader knows only the cause of the round before
        attempts = 2 if job.last_cause is not None and job.last_cause.refused_step == step else 1
    else:  # a later step may have been one of an earlier training, which each round repeats
        attempts = 1 if last.is_passed and not last.may_be(step) else last.attempts + 1
    if last is not None and last.step == step and not origins:
        origins, where = last.origins, last.where
    node = _only_node(job, round_, (it.rank for it in origins))
    is_repeated = (
        attempts == 2 and node is not None and last is not None and (last.suspect == node.key or not last.origins)
    )
    goes_on, text, shown = True, what + where, (origins or refused)[0]
    if attempts == 1:
        job = alerts.add(job, GRADIENTS, f"{text}; its update was refused, and the job tries again")
    elif is_repeated and node is not None and spares.has_spare_for(job, node):
        job = alerts.add(job, GRADIENTS, f"{text}, in attempt 2 too; a spare tries it")
    else:
        goes_on = False
        text += f", in attempt {attempts} too" + f"; rank {shown.rank} had {shown.batch}" * bool(shown.batch)
        job = alerts.add(job, GRADIENTS, f"{text}; check the data and the learning rate")
        text += "; --bad-numbers=warn lets the script go on"
    assert cause.failure is not None
    failure = replace(cause.failure, kind=NOT_FINITE if goes_on else DIVERGED, likely_secondary=False)
    found = replace(cause, text=text, failure=failure, refused_step=step, by_chaos=False)
    causes = (found, *(it for it in round_.causes if it is not cause))
    suspect = None if node is None else node.key
    retry = Retry(round=round_.number, step=step, suspect=suspect, origins=origins, where=where, attempts=attempts)
    return alerts.remember(job, retry=retry), causes


def note_alerts(job: Job, raised: Iterable[Alert]) -> Job:
    """Stop tracking the retried step if `raised` has an alert that a worker has met such gradients again and left them
    to its script. Later steps then prove nothing about a node."""
    retry = job.diagnosis.retry
    if retry is None or not any(it.kind == GRADIENTS and it.round > retry.round for it in raised):
        return job
    return alerts.remember(job, retry=replace(retry, is_passed=True, is_left=True))


def _passed(job: Job, step: int, now: float) -> Job:
    """If the workers have reached `step`, beyond the step that is being retried, mark the retry as passed, raise the
    alert HEALED, and count the bad gradients against the host that produced them."""
    retry = job.diagnosis.retry
    if retry is None or retry.is_passed or step <= retry.step:
        return job
    text = f"step {retry.step} is finite in attempt {retry.attempts + 1}, so the fault{retry.where} has left no trace"
    job = alerts.add(alerts.remember(alerts.end(job, GRADIENTS), retry=replace(retry, is_passed=True)), HEALED, text)
    return _count_faults(job, retry.suspect, retry, now) if retry.suspect else job


def _only_node(job: Job, round_: Round, ranks: Iterable[int]) -> Node | None:
    uids = {alerts.seat_of(round_, it).uid for it in ranks}
    return job.nodes.get(uids.pop()) if len(uids) == 1 else None


def _count_faults(job: Job, host: HostKey, retry: Retry, now: float) -> Job:
    """Enter the gradients that were not finite in `retry` as faults of `host`, now that the step has passed. After two
    such faults, request that a spare takes its seat, if that loses no steps."""
    if retry.attempts == 1:
        job = round_faults.enter_passing_nan(job, host, retry.round, retry.step, now)
    else:
        for _ in range(retry.attempts):
            job = bad_hosts.add(job, host, FaultKind.NUMBERS, f"step {retry.step}", now)
    case = job.failures.hosts.case_of(host)
    node = next((member for member in job.nodes.values() if member.member and member.key == host), None)
    count = sum(fault.kind is FaultKind.NUMBERS or fault.error == PASSING_NAN for fault in job.failures.hosts.of(host))
    if case is None or count < 2 or node is None or job.round is None or job.round.done:
        return job
    # Without a rescue, a swap would cost all steps since the last checkpoint.
    is_cheap = job.running is None or (node.work is not None and node.work.rescue_state is RescueState.ARMED)
    if not is_cheap or not spares.has_spare_for(job, node):
        return job
    text = f"node {node.name} has computed bad numbers again"
    job = alerts.measured(job, repair=Repair(node.uid, text, needs_spare=True))
    return alerts.add(job, BAD_NODE, f"{text}, so a spare takes its seat")


def note_sums(job: Job, round_: Round, node: Node, sums: tuple[ReplicaSum, ...], now: float) -> Job:
    """Store the checksums `sums` of the weights of a member's workers. Once all members have reported one step, raise
    an alert if replicas differ, and request a stop that repairs a minority.

    Rule "Odd replica": If replicas were equal, and then a minority differs, the workers stop between two steps. The
    odd ones rescue nothing, so the next round has the weights of the majority. This uses no restart, happens
    once for a node, and does not count as its fault.
    Why: Replicas share only their gradients, so a wrong weight stays wrong. But a script can change one without a
    trace. Those that never were equal differ by design, or by the rounding of their hardware.
    Checked in tests/daemon/unit/core/diagnosis/test_vitals.py.

    For example, ranks 0, 1 and 3 have one checksum, and rank 2 another. The job restarts with the weights of the three.
    """
    step, known = sums[0].step, alerts.of_round(job)
    collected = next(iter(known.sums.values()), sums)[0]
    is_same_step = collected.step == step
    if step < collected.step and collected.heals and not sums[0].heals:
        return job  # equal checksums wait for a heartbeat, so those of a later step may overtake them
    found = known.sums.set(node.uid, sums) if is_same_step else Map({str(node.uid): sums})
    if len(found) < len(round_.seats):
        return alerts.measured(job, sums=found)
    odd, undecided = _differing(it for of_node in found.values() for it in of_node)
    job = alerts.measured(_passed(job, step, now), sums=Map(), were_equal=not odd and not undecided)
    job = alerts.measured(job, odd_replicas=()) if known.odd_replicas and not (odd or undecided) else job
    heals = all(it.heals for it in sums)  # then the workers have seen that they were equal
    if not (heals if known.were_equal is None else known.were_equal) or not (odd or undecided):
        return job
    job = alerts.measured(job, odd_replicas=tuple(undecided or odd))
    text = f"in step {step}, the weights of {alerts.named(round_, undecided or odd)} differ"
    if undecided:
        return alerts.add(job, REPLICA, f"{text} from each other, and no majority shows which are right")
    text += " from those of the other replicas"
    seat = alerts.seat_of(round_, min(odd))
    if not heals or seat.name in job.diagnosis.healed:
        return alerts.add(job, REPLICA, text)
    job = alerts.add(job, REPLICA, f"{text}; the job continues with the weights of the majority")
    job = alerts.remember(job, healed=job.diagnosis.healed | {seat.name})
    return alerts.measured(job, repair=Repair(seat.uid, text))


def _differing(sums: Iterable[ReplicaSum]) -> tuple[list[int], list[int]]:
    """Return the ranks that differ from the majority of their replicas, and those whose replicas have none."""
    groups, odd, undecided = defaultdict(list), list[int](), list[int]()
    for it in sums:
        groups[it.group].append(it)
    for group in groups.values():
        value, count = Counter(it.value for it in group).most_common(1)[0]
        if 2 * count > len(group):
            odd += [it.rank for it in group if it.value != value]
        else:
            undecided += [it.rank for it in group]
    return odd, undecided
