"""Enter a broken round into the ledger, without deciding about seats or restarts (Standing)."""

from __future__ import annotations

from collections import Counter

from msgspec import Struct
from msgspec.structs import replace

from rendezvousd.common.hosts import BREAKS, DAY_S, NO_START
from rendezvousd.common.model import OOM
from rendezvousd.common.text import headline
from rendezvousd.core.diagnosis import alerts
from rendezvousd.core.failures import bad_hosts, culprits, recurring
from rendezvousd.core.failures.ledger import MOST_NODES, PASSING_NAN, Fault, FaultKind, FaultLedger, Outlasted, Standing
from rendezvousd.core.failures.standing import ROW_S, TABLE
from rendezvousd.core.failures.streak import RoundEnd
from rendezvousd.core.job import Job
from rendezvousd.core.membership.cause import Cause, CauseKind
from rendezvousd.core.membership.host import HostKey
from rendezvousd.core.membership.lease_math import pause_s
from rendezvousd.core.membership.node import NodeUid
from rendezvousd.core.membership.state import Seat
from rendezvousd.core.round import Round

# An error that has followed its ranks away from this number of suspects...
FOLLOWED_COMMON = 2  # must come three times for the next suspicion
FOLLOWED_MAX = 4  # counts against no further host
WIDESPREAD = 8  # more hosts than these are many in a job of any size


class RoundFaults(Struct, frozen=True):
    """The result of entering a broken round in the fault ledger: the new ledger, the new faults, and the hosts that the
    round clears."""

    ledger: FaultLedger
    faults: dict[NodeUid, Fault]  # the new ones, by the node that has failed
    refuted: dict[HostKey, str]  # why the round clears these hosts


def enter(job: Job, round_: Round, end: RoundEnd, now: float, *, was_try: bool = False) -> RoundFaults:
    """Add a fault to a copy of the job's ledger for each node that is to blame for `round_`, and credit the other
    members with their time in it. `was_try`: the round was a try in an outage, so its faults prove little."""
    if job.failures.streak.round >= round_.number:  # an earlier daemon has entered it
        uids = {_host_of(job, round_, uid): uid for uid in culprits.to_blame(job, round_)}
        entered = (fault for fault in job.failures.hosts.faults if fault.round == round_.number and fault.host in uids)
        return RoundFaults(job.failures.hosts, {uids[fault.host]: fault for fault in entered}, {})
    if (sighting := recurring.of_round(job.failures.streak.sightings, round_.number)) is not None:
        ledger, cleared = recurring.excuse(_with_seats(job, round_, end, job.failures.hosts.aged(now), []), sighting)
        return RoundFaults(ledger, {}, cleared)
    is_fault = culprits.is_fault(job, round_)
    blamed = culprits.to_blame(job, round_) if is_fault else {}
    ledger = job.failures.hosts.aged(now)
    job = replace(job, failures=replace(job.failures, hosts=ledger))
    faults = {uid: _fault(job, round_, end, cause, now, was_try=was_try) for uid, cause in sorted(blamed.items())}
    if _cannot_start(job, round_, blamed, faults, was_try=was_try):
        faults = {uid: _as_failed_start(ledger, fault) for uid, fault in faults.items()}
    ledger = _with_seats(job, round_, end, ledger, list(faults.values()))
    new = list(faults.values())
    if is_fault and not faults and end.has_recaps:
        error = culprits.error_in(round_.causes[0])
        ledger = ledger.without([fault for fault in ledger.of(MOST_NODES) if fault.error == error])
        new = [Fault(host=MOST_NODES, kind=FaultKind.UNCLEAR, round=round_.number, error=error)]
    refuted: dict[HostKey, str] = {}
    for fault in new:
        for host, why in _refutations(ledger, round_, fault).items():
            refuted[host] = why
            ledger = ledger.amend([old for old in ledger.of(host) if old.error == fault.error], kind=FaultKind.UNCLEAR)
        ledger = ledger.append(fault)
    return RoundFaults(ledger, faults, refuted)


def enter_passing_nan(job: Job, host: HostKey, round_number: int, step: int, now: float) -> Job:
    """Add a fault against `host`, whose gradients were not finite in `step` of the round `round_number`, and were
    finite when the step was tried again.

    GPUs do not repeat their steps bit for bit, so the model may be the reason. The fault counts as a crash does.
    """
    round_ = job.round
    if round_ is None or culprits.has_no_peer(job, round_, round_.master.uid):
        return job
    seats = {_host_of(job, round_, seat.uid): seat for seat in round_.seats}
    seat = seats.get(host, round_.master)
    new = Fault(
        host=host,
        kind=FaultKind.CRASH,
        round=round_number,
        text=f"step {step} had gradients that were not finite",
        error=PASSING_NAN,
        group_rank=seat.group_rank,
        share=_share(round_, seat),
        follows_progress=True,
    )
    ledger = job.failures.hosts.aged(now)
    peers = seats.keys() - {host}
    faults = (replace(fault, others=fault.others + 1) if fault.host in peers else fault for fault in ledger.faults)
    return bad_hosts.review(job, replace(ledger, faults=tuple(faults)).append(new), now)


def _share(round_: Round, seat: Seat) -> float:
    return max(1 / len(round_.index), seat.slots / round_.world_size)


def _host_of(job: Job, round_: Round, uid: NodeUid) -> HostKey:
    node = job.nodes.get(uid) or next((loss.node for loss in job.status.losses if loss.node.uid == uid), None)
    return HostKey(round_.seat_of(uid).name) if node is None else node.key


def _fault(job: Job, round_: Round, end: RoundEnd, cause: Cause, now: float, *, was_try: bool) -> Fault:
    seat = round_.seat_of(cause.uid)
    exception = headline(cause.failure.text) if cause.failure is not None and not cause.failure.signal else ""
    is_lost = cause.kind is CauseKind.NODE_LOST
    fault = Fault(
        host=_host_of(job, round_, cause.uid),
        kind=FaultKind.CRASH if _is_crash(cause, end, seat.group_rank) else FaultKind.ERROR,
        round=round_.number,
        text=bad_hosts.shortened(f"{cause.text}: {exception}" if exception else cause.text),
        error=culprits.error_in(cause),
        group_rank=seat.group_rank,
        share=_share(round_, seat),
        ran_s=end.ran_s,
        follows_progress=end.is_new and end.has_recaps,
        is_spawn=culprits.is_spawn(cause),
        age_s=max(0.0, now - max(cause.at, round_.sealed_at)) if is_lost else 0.0,  # its successor may be there by now
        is_in_row=not is_lost and not culprits.is_victim(cause),
        is_of_network=culprits.is_victim(cause),
    )
    before = [] if _has_returned(job.failures.hosts, fault) else _with_same_ranks(job.failures.hosts, fault)
    followed = sum(count > 1 for count in Counter(old.host for old in before if old.kind is FaultKind.UNCLEAR).values())
    is_repair = cause.kind is CauseKind.HARDWARE and alerts.of_round(job).repair is not None
    is_alone = culprits.has_no_peer(job, round_, cause.uid)
    may_be_full_disk = culprits.is_stranded(job, round_, cause.uid)
    if was_try or is_repair or is_alone or may_be_full_disk or followed >= FOLLOWED_MAX or not end.has_recaps:
        return replace(fault, kind=FaultKind.UNCLEAR)
    was_common = any(other.host == MOST_NODES for other in _elsewhere(job.failures.hosts, fault))
    return replace(fault, follows_ranks=bool(before), was_common=was_common or followed >= FOLLOWED_COMMON)


def _is_crash(cause: Cause, end: RoundEnd, group_rank: int) -> bool:
    """Return whether `cause` points at the host rather than at the work of its ranks: a lost node, a hardware fault, or
    a fatal signal. A signal does not count on group rank 0, which does more than the others, or in a script that
    reports no steps and may crash at the same sample each time."""
    if not cause.kind.is_failure:
        return True
    is_signal = cause.failure is not None and bool(cause.failure.signal) and cause.failure.kind != OOM
    return is_signal and cause.kind is CauseKind.WORKER_FAILED and group_rank > 0 and end.reached is not None


def _elsewhere(ledger: FaultLedger, fault: Fault) -> list[Fault]:
    """Return the faults of the last day on other hosts that have the same error as `fault`, and that the script may
    have caused."""
    same = (other for other in ledger.faults if other.error == fault.error and other.host != fault.host)
    broke = (other for other in same if TABLE[other.kind].evidence in ("", BREAKS, NO_START))
    return [other for other in broke if other.age_s < DAY_S and other.outlasted is Outlasted.NOWHERE]


def _has_returned(ledger: FaultLedger, new: Fault) -> bool:
    """Return whether the host of `new` is already suspected for the same error, or was replaced for it. The error has
    then come back with the host, and has not followed the ranks."""
    same = [old for old in ledger.of(new.host) if old.error == new.error and old.kind is not FaultKind.UNCLEAR]
    return any(old.outlasted > Outlasted.HERE or ledger.case_of(new.host) is not None for old in same)


def _with_same_ranks(ledger: FaultLedger, fault: Fault) -> list[Fault]:
    return [old for old in _elsewhere(ledger, fault) if old.group_rank == fault.group_rank and old.host != MOST_NODES]


def _is_widespread(ledger: FaultLedger, round_: Round, fault: Fault) -> bool:
    """Return whether most hosts of the round, or more than WIDESPREAD, have had the error of `fault`, one after the
    other."""
    others = {other.host for other in _elsewhere(ledger, fault)} - {MOST_NODES}
    return bool(others) and 1 + len(others) > min(len(round_.index) / 2, WIDESPREAD)


def _cannot_start(
    job: Job, round_: Round, blamed: dict[NodeUid, Cause], faults: dict[NodeUid, Fault], *, was_try: bool
) -> bool:
    """Return whether the `faults` of the `blamed` nodes count as failed starts of their hosts: each has failed at its
    start in a job that has trained before, and nothing points at the script."""
    if len(round_.index) == 1 or not job.spec.max_restarts or pause_s(job.spec.timing, 0) <= 0:
        return False
    for uid, cause in blamed.items():
        if cause.failure is None or not cause.failure.at_start or not cause.kind.is_failure or uid not in job.nodes:
            return False
        if faults[uid].is_of_network or culprits.has_no_peer(job, round_, uid):
            return False
        if was_try and culprits.is_stranded(job, round_, uid):
            return False  # a spare could not get its step
        if _with_same_ranks(job.failures.hosts, faults[uid]) or _is_widespread(job.failures.hosts, round_, faults[uid]):
            return False
    return bad_hosts.has_room(job, *(fault.host for fault in faults.values()))


def _as_failed_start(ledger: FaultLedger, fault: Fault) -> Fault:
    case = ledger.case_of(fault.host)
    waited_s = 0.0
    if case is not None and case.fault.kind is FaultKind.NO_START and case.fault.outlasted is Outlasted.NOWHERE:
        last = [old for old in ledger.of(fault.host) if old.kind is FaultKind.NO_START][-1]
        waited_s = last.waited_s + last.age_s
    return replace(fault, kind=FaultKind.NO_START, waited_s=waited_s, is_in_row=False)


def _with_seats(job: Job, round_: Round, end: RoundEnd, ledger: FaultLedger, new: list[Fault]) -> FaultLedger:
    """Update the earlier faults of all members of `round_` with that round: add its length to their time in a seat,
    count the `new` faults of other hosts, and end their run of failures in a row if it is interrupted."""
    names = {fault.host.name for fault in ledger.faults}
    members = {_host_of(job, round_, seat.uid) for seat in round_.members if seat.name in names}
    blamed = {fault.host for fault in new}
    counted = {fault.host for fault in new if TABLE[fault.kind].evidence == BREAKS}
    has_failed = culprits.is_fault(job, round_) and round_.causes[0].kind is not CauseKind.NODE_LOST

    def after_round(fault: Fault) -> Fault:
        ends_row = end.ran_s >= ROW_S or (has_failed and fault.host not in blamed)
        return replace(
            fault,
            seated_s=fault.seated_s + end.ran_s,
            others=fault.others + len(counted - {fault.host}),
            is_in_row=fault.is_in_row and not ends_row,
        )

    faults = (after_round(fault) if fault.host in members else fault for fault in ledger.faults)
    return replace(ledger, faults=tuple(faults))


def _refutations(ledger: FaultLedger, round_: Round, new: Fault) -> dict[HostKey, str]:
    """Return the suspected hosts that the fault `new` clears, because their error has now come on most nodes or has
    followed their ranks to another host. Each has its reason for people."""
    found = {}
    for case in ledger.cases:
        old = case.fault
        if case.verdict.is_confirmed or old.host == new.host or old.error != new.error:
            continue
        if new.host == MOST_NODES:
            found[old.host] = "most nodes have the same fault"
        elif _has_followed(ledger, case, new):
            found[old.host] = "the fault has followed its ranks to the next host"
        elif old.kind is FaultKind.NO_START and _is_widespread(ledger, round_, new):
            found[old.host] = "most nodes have the same fault"
    return found


def _has_followed(ledger: FaultLedger, case: Standing, new: Fault) -> bool:
    """Return whether `new` shows that the error of the suspected host in `case` has moved with its ranks to another
    host, and has come there about as soon."""
    old = case.fault
    if new.group_rank != old.group_rank or old.outlasted is not Outlasted.NOWHERE:
        return False
    is_soon = any(fault.age_s < (case.outlasted_after_s or 0.0) for fault in ledger.of(old.host))
    return old.kind is FaultKind.NO_START or (is_soon and not _has_returned(ledger, new))
