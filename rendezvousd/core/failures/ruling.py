"""Decide what a broken round costs (Charge, No start, Unreachable peers)."""

from __future__ import annotations

import enum
import math

from msgspec import Struct
from msgspec.structs import replace

from rendezvousd.common.text import NAMES_MAX
from rendezvousd.core.failures import bad_hosts, culprits, recurring, round_faults, spares, typos, verdicts
from rendezvousd.core.failures.ledger import FaultKind, FaultLedger
from rendezvousd.core.failures.standing import must_sit_out, pauses_in_row, standing
from rendezvousd.core.job import Job
from rendezvousd.core.membership import breaking, shape
from rendezvousd.core.membership.cause import Cause, CauseKind
from rendezvousd.core.membership.host import HostKey, SitOut
from rendezvousd.core.membership.lease_math import pause_s
from rendezvousd.core.membership.node import NodeUid
from rendezvousd.core.membership.state import MembershipEnd
from rendezvousd.core.round import Round


class Why(enum.Enum):
    """Why a broken round does or does not use one of the job's restarts. Only FAILURE uses one."""

    FAILURE = enum.auto()
    NO_FAILURE = enum.auto()  # a lost node, growth, an operator, the network or the hardware
    OWN_RULE = enum.auto()  # Fall back, Retry, Probe, Global batch or Failed growth
    OUTAGE_OR_RESCUE = enum.auto()
    SLOTS = enum.auto()  # they may have taken the memory that a worker has lacked
    NO_START = enum.auto()
    SITS_OUT = enum.auto()
    REPLACED = enum.auto()  # a sound spare takes the seat of a suspect
    CHARGED_BEFORE = enum.auto()  # by an earlier daemon


class Cooldown(Struct, frozen=True):
    """The decision that the node `uid` gets no seat for `seconds`, because of a broken round."""

    uid: NodeUid
    seconds: float
    why: SitOut


class Ruling(Struct, frozen=True, kw_only=True):
    """All that follows from a broken round: whether it uses a restart, its faults, which nodes sit out, and whether the
    job ends."""

    why: Why
    ledger: FaultLedger
    refuted: dict[HostKey, str]  # as in RoundFaults
    trying: verdicts.Trying | None  # the pause and the rescue of the next round; None: the nodes report no recaps
    pauses: tuple[Cooldown, ...] = ()
    ending: Cause | None = None  # the job fails for this cause
    note: str = ""  # the consequence, for people


def rule(job: Job, round_: Round, now: float) -> Ruling:
    """Decide what a broken round with a known root cause costs: whether it uses a restart, which hosts get a fault or
    sit out, and whether the job ends. root_cause.py applies the result. It looks at every member, once in a round.

    Rule "Charge": A worker that fails or hangs uses one of the job's restarts, at most one for each round. Lost nodes,
    growth, operators, the tries of an outage, failures that a resume may have caused, and a failure that costs its
    host the seat use none. Nor does the first kill for which the slots of `--rescue` are blamed.
    Why: All nodes must agree on the restart count, also after the daemon was restarted.
    Checked in tests/daemon/unit/core/failures/test_root_cause.py.

    The budget belongs to the job. torchrun counts restarts on each node, so its nodes can disagree.

    For example, a lost node uses no restart. An exception in the script uses one, and ends the job if none is left.
    """
    cause = round_.causes[0]
    sightings = recurring.note(job, round_)
    job = replace(job, failures=replace(job.failures, streak=replace(job.failures.streak, sightings=sightings)))
    end = verdicts.round_end(job, round_)
    if recurring.of_round(sightings, round_.number) is not None:
        end = replace(end, has_spare=False)
    entry = round_faults.enter(job, round_, end, now)
    may_shrink = not end.has_spare and not any(culprits.is_stranded(job, round_, uid) for uid in entry.faults)
    may_shrink = may_shrink and not _is_needed(job, set(entry.faults))
    trying = verdicts.decide(job, round_, replace(end, sits_out=may_shrink and bool(_out(job, entry))), now)
    if trying is not None and trying.was_try:
        entry = round_faults.enter(job, round_, end, now, was_try=True)
    if any(fault.kind is FaultKind.NO_START for fault in entry.faults.values()):
        return _without_start(job, cause, entry, trying, now)

    is_excused = trying is not None and trying.streak.was_free and cause.kind.is_failure
    if is_excused and not may_shrink:
        entry = replace(entry, ledger=entry.ledger.amend(entry.faults.values(), is_in_row=False), faults={})
    out = _out(job, entry)
    ledger, pauses = _pauses(job, entry, out)
    why = _why(job, round_, entry, is_excused=is_excused, sits_out=cause.uid in out)
    is_last = job.watermark.restarts_used >= job.spec.max_restarts or breaking.hopeless(cause)
    ruling = Ruling(
        why=why,
        ledger=ledger,
        refuted=entry.refuted,
        trying=trying,
        pauses=_unreachable(job, round_) if cause.kind is CauseKind.NETWORK else pauses,
        ending=_with_past(cause, trying) if why is Why.FAILURE and is_last else None,
        note=_note(job, pauses) or (trying.note if trying is not None else ""),
    )
    return _after_typo(job, round_, ruling) if why is Why.FAILURE and not is_last else ruling


def _with_past(cause: Cause, trying: verdicts.Trying | None) -> Cause:
    """Extend the text of `cause`, which ends the job, with what earlier rounds have shown: an error that recurs at one
    step, and the tries of an outage."""
    if trying is None:
        return cause
    streak = trying.streak
    error = recurring.describe(streak)
    has_waited = error or (streak.outage is not None and streak.outage.tries)
    tries = recurring.describe_tries(streak) if has_waited else ""
    return replace(cause, text="; ".join(filter(None, (cause.text, error, tries))))


def _after_typo(job: Job, round_: Round, ruling: Ruling) -> Ruling:
    """If the same mistake in the source, such as a NameError, has broken too many rounds, change `ruling` to end the
    job. If other hosts could be tried first, let the failing nodes sit out instead."""
    typo = None if ruling.trying is None else ruling.trying.streak.typo
    ending = typos.ending(job, round_, typo)
    if typo is None or ending is None:
        return ruling
    uids = typos.to_replace(job, round_, typo)
    if not uids:
        return replace(ruling, ending=ending)
    seconds = pause_s(job.spec.timing, 0)
    pauses = tuple(Cooldown(uid, seconds, SitOut.FAILING) for uid in uids if uid in job.nodes)
    return replace(ruling, pauses=pauses, note=_note(job, pauses))


def _why(job: Job, round_: Round, entry: round_faults.RoundFaults, *, is_excused: bool, sits_out: bool) -> Why:
    cause = round_.causes[0]
    if not cause.kind.is_failure:
        return Why.NO_FAILURE
    if culprits.has_own_rule(job, round_):
        return Why.OWN_RULE
    if is_excused:
        return Why.OUTAGE_OR_RESCUE
    recap = culprits.recap_of(job, round_, cause.uid)
    if recap is not None and recap.blames_slots and not job.failures.has_excused_slots:
        return Why.SLOTS
    if sits_out:
        return Why.SITS_OUT
    if _is_replaced(job, entry, cause.uid):
        return Why.REPLACED
    return Why.CHARGED_BEFORE if job.watermark.charged_round_uid == round_.uid else Why.FAILURE


def _without_start(
    job: Job, cause: Cause, entry: round_faults.RoundFaults, trying: verdicts.Trying | None, now: float
) -> Ruling:
    """Return the ruling on a round that broke only because the workers of some nodes no longer start. Those nodes sit
    out, and no restart is used. The job fails if it has needed them for its join timeout.

    Rule "No start": If the job has trained, and the workers of a node now fail at their start while those of the others
    do not, it sits out and tries again. This uses no restart. A job that needs the node fails after its join timeout.
    Why: A container that has lost its GPUs would use up the restarts within seconds.
    Checked in tests/daemon/sim/test_bad_hosts.py.

    For example, after an hour of training, the workers of b find no GPU at each start. The others train on without b.
    """
    trying = trying and verdicts.without_outage(trying)
    ruling = Ruling(why=Why.NO_START, ledger=entry.ledger, refuted=entry.refuted, trying=trying)
    join_s = job.spec.timing.join_s
    if _is_needed(job, set(entry.faults)) and any(fault.waited_s >= join_s for fault in entry.faults.values()):
        text = f"the workers of {cause.name} have not started for {join_s:g} s (join timeout); {cause.text}"
        return replace(ruling, ending=Cause(kind=CauseKind.JOIN_TIMEOUT, at=now, text=text))
    ledger, pauses = _pauses(job, entry, {uid: uid for uid in entry.faults})
    return replace(ruling, ledger=ledger, pauses=pauses, note=_note(job, pauses))


def _is_needed(job: Job, uids: set[NodeUid]) -> bool:
    return shape.usable_without(job, uids) < job.spec.min_nodes


def _out(job: Job, entry: round_faults.RoundFaults) -> dict[NodeUid, NodeUid]:
    """Return the nodes that must sit out for the new faults in `entry`, each with the uid of the member that had the
    fault. They differ if a new launcher has replaced that member. None sits out if the job would lack nodes, or would
    need a worse suspect."""
    out = {}
    severity = 0.0
    for uid, fault in entry.faults.items():
        record = entry.ledger.of(fault.host)
        if fault.is_in_row and record and must_sit_out(record):
            out[uid] = uid
            found = standing(record)
            severity = max(severity, math.inf if found is None or fault.is_spawn else found.severity)
            if uid not in job.nodes:
                out |= {node.uid: uid for node in job.nodes.values() if bad_hosts.is_named(fault.host, node)}
    if not out or pause_s(job.spec.timing, 0) <= 0:
        return {}
    cases = (standing(entry.ledger.of(case.fault.host)) for case in job.failures.hosts.cases)
    worse = {case.fault.host for case in cases if case is not None and severity < case.severity < math.inf}
    unwanted = {node.uid for node in job.nodes.values() if not node.member and node.key in worse}
    return {} if _is_needed(job, out.keys() | unwanted) else out


def _pauses(
    job: Job, entry: round_faults.RoundFaults, out: dict[NodeUid, NodeUid]
) -> tuple[FaultLedger, tuple[Cooldown, ...]]:
    """Return the ledger with the pauses of the nodes `out` noted, and a `Cooldown` for each of them. Each pause is
    twice as long as its host's last one."""
    ledger = entry.ledger
    pauses = []
    for uid, member in out.items():
        fault = entry.faults[member]
        before = fault.pause - 1 if fault.pause else pauses_in_row(entry.ledger.of(fault.host))
        ledger = ledger.amend([fault], pause=before + 1)
        if uid in job.nodes:
            pauses.append(Cooldown(uid, pause_s(job.spec.timing, before), fault.sit_out))
    return ledger, tuple(sorted(pauses, key=lambda pause: job.nodes[pause.uid].arrival))


def _note(job: Job, pauses: tuple[Cooldown, ...]) -> str:
    notes = (f"node {job.nodes[pause.uid].name} sits out for {pause.seconds:g} s: {pause.why.text}" for pause in pauses)
    return "; ".join(list(dict.fromkeys(notes))[:NAMES_MAX])


def _is_replaced(job: Job, entry: round_faults.RoundFaults, uid: NodeUid) -> bool:
    node = job.nodes.get(uid)
    fault = entry.faults.get(uid)
    if node is None or fault is None or fault.follows_ranks or not job.spec.max_restarts:
        return False
    return standing(entry.ledger.of(fault.host)) is not None and spares.has_spare_for(job, node)


def _unreachable(job: Job, round_: Round) -> tuple[Cooldown, ...]:
    """Return a `Cooldown` for each member that could not reach the bootstrap store of `round_`, or for the store's host
    if most could not. Nodes without a seat that failed in earlier rounds count towards that majority, because the first
    report stops all others.

    Rule "Unreachable peers": A node that cannot reach the round's bootstrap store sits out for a growing time. If most
    nodes cannot, in one round or one after the other, the store's host sits out. This uses no restart.
    Why: A broken link between two hosts must not use up the restarts of the job.
    Checked in tests/daemon/unit/core/failures/test_unreachable.py.

    The ledger lacks these faults. They belong to a link, and thousands of nodes may have one at once.

    For example, of five nodes, only e cannot reach the store on a, so e sits out. If b, c and d cannot, a sits out.
    """
    if round_.given_up.get(round_.master.uid) is MembershipEnd.LOST:
        return ()  # the store has died with its host, so no link is at fault
    uids = round_.unreachable
    earlier = sum(bool(node.unreachables) and uid not in round_.index for uid, node in job.nodes.items())
    failed = len(uids) + earlier
    if failed > 1 and 2 * failed > len(round_.seats) - 1 + earlier:
        uids = frozenset({round_.master.uid})
    nodes = (job.nodes[uid] for uid in uids if uid in job.nodes)
    return tuple(Cooldown(node.uid, pause_s(job.spec.timing, node.unreachables), SitOut.UNREACHABLE) for node in nodes)
