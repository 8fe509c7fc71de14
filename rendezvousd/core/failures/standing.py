"""Evaluate the faults of one host (Standing, Suspects)."""

from __future__ import annotations

import enum
import math
from collections import Counter
from collections.abc import Sequence

from msgspec import Struct

from rendezvousd.common.hosts import BREAKS, DAY_S, NO_START, NUMBERS, SLOW, UNFIT, BadHost
from rendezvousd.core.failures.ledger import PASSING_NAN, Fault, FaultKind, Outlasted, Standing

WEEK_S = 7 * DAY_S
ROW_S = 600.0  # two failures within this time can make a node sit out
SUSPICIOUS = 0.5  # the chance of two faults in a row on one of two nodes
CONVINCING = 1e-5  # one of 100 jobs with 1,000 random faults each reaches this chance
# A round outlasts a fault after this many times the interval between the faults, and after SETTLE_S more.
LONGER = 3
SETTLE_S = 30.0
IDLE_SHARE = 0.1  # time without a seat shows little about a host


class Proof(enum.Enum):
    """What it takes to confirm that a suspected host is bad: the faults themselves, a round that succeeds without it,
    more faults than chance explains, or the last two together."""

    MEASURED = enum.auto()  # the faults themselves
    CONTROL = enum.auto()  # a round without the host that outlasts them
    CHANCE = enum.auto()  # more faults than chance explains
    CHANCE_AND_CONTROL = enum.auto()


class EvidenceRule(Struct, frozen=True):
    """How faults of one kind count against a host: for how long, how many are needed, and what confirms them."""

    evidence: str  # kinds with the same evidence are counted together; empty: the kind only leads to pauses
    window_s: float
    needed: int  # faults within the window, for a standing
    proof: Proof | None
    reason: str = ""  # for people
    fault: str = ""  # the end of the reason, if that repeats the cause of a round


_BROKEN = "it alone has broken {count} rounds (other hosts: {others})", "; in the last one, {text}"

# The strongest evidence is first.
TABLE = {
    FaultKind.UNFIT: EvidenceRule(UNFIT, DAY_S, 1, Proof.MEASURED, "it stays unfit: {text}"),
    FaultKind.NO_START: EvidenceRule(NO_START, DAY_S, 1, Proof.CONTROL, "its workers no longer start", ": {text}"),
    FaultKind.NUMBERS: EvidenceRule(NUMBERS, WEEK_S, 2, Proof.MEASURED, "it has computed bad numbers again, in {text}"),
    FaultKind.SLOW: EvidenceRule(SLOW, DAY_S, 1, Proof.MEASURED, "it stays slow in a fixed probe"),
    FaultKind.CRASH: EvidenceRule(BREAKS, WEEK_S, 2, Proof.CHANCE, *_BROKEN),
    FaultKind.ERROR: EvidenceRule(BREAKS, WEEK_S, 2, Proof.CHANCE_AND_CONTROL, *_BROKEN),
    FaultKind.UNCLEAR: EvidenceRule("", DAY_S, 0, None),
}
_EVIDENCE = tuple(dict.fromkeys(row.evidence for row in TABLE.values() if row.evidence))


def is_in_window(fault: Fault) -> bool:
    """Return whether `fault` is recent enough to count against its host."""
    row = TABLE[fault.kind]
    if row.evidence == BREAKS:  # a flaky host must not become sound by waiting as a spare
        return fault.seated_s + IDLE_SHARE * max(0.0, fault.age_s - fault.seated_s) < row.window_s
    return fault.age_s < row.window_s


def standing(record: Sequence[Fault]) -> Standing | None:
    """Evaluate `record`, the faults of one host with the newest last, and return whether the host is suspected or bad.
    None: it is sound.

    Rule "Standing": A host with repeated faults may be bad, and rounds prefer a spare. That suspicion fades while the
    host trains well. It is bad only by a check, a probe, wrong numbers or failed starts that return only there, or
    more faults than chance explains.
    Why: A spare costs nothing, but a verdict may drain the host for all users.
    Checked in tests/daemon/sim/test_blame.py.

    For example, a host that alone crashes twice in an hour with the same error is a suspect. One that stays unfit by
    its health check is bad at once.
    """
    for evidence in _EVIDENCE:
        faults = [fault for fault in record if TABLE[fault.kind].evidence == evidence and is_in_window(fault)]
        if faults and len(faults) >= TABLE[faults[-1].kind].needed:
            found = _by_chance(faults) if evidence == BREAKS else _by_observation(faults)
            if found is not None:
                return found
    return None


def must_sit_out(record: Sequence[Fault]) -> bool:
    """Return whether the newest fault in `record`, the faults of one host, keeps its node from a seat for a while, even
    if the job must shrink for it.

    Rule "Suspects": A node sits out for a growing time if its workers could not be started, or if they fail again
    within ten minutes and the node is a suspect or no other one has failed between. Another error after new steps is
    no repetition.
    Why: One bad host must not fail the job.
    Checked in tests/daemon/unit/core/failures/test_suspects.py.

    For example, the workers of b are the first to fail in two short rounds in a row. Node b then sits out for
    `cooldown_s`.
    """
    *earlier, new = record
    if new.is_spawn:
        return True
    if any(fault.is_in_row and (fault.error == new.error or not new.follows_progress) for fault in earlier):
        return True
    is_soon = bool(earlier) and earlier[-1].seated_s < ROW_S
    return is_soon and (found := standing(record)) is not None and found.fault == new


def pauses_in_row(record: Sequence[Fault]) -> int:
    """Return how many times in a row the host with the faults `record` has sat out. The count begins again at 0 after
    ROW_S in a seat."""
    return next((fault.pause for fault in reversed(record) if fault.pause and fault.seated_s < ROW_S), 0)


def chance(faults: Sequence[Fault], share: float) -> float:
    """Return the probability that a sound host has at least as many further faults after the first of these, among all
    faults of its rounds up to the last of these. `share`: the probability that one fault hits it."""
    hits = len(faults) - 1
    tries = hits + _others(faults)
    return 1 - sum(math.comb(tries, fewer) * share**fewer * (1 - share) ** (tries - fewer) for fewer in range(hits))


def _others(faults: Sequence[Fault]) -> int:
    return min(max(0, faults[0].others - faults[-1].others), 10**6)  # a memo may have any number


def _by_observation(faults: list[Fault]) -> Standing | None:
    last = faults[-1]
    if last.age_s >= DAY_S:
        return None
    if TABLE[last.kind].proof is Proof.MEASURED:
        verdict = _verdict(faults, is_confirmed=True, may_exit=last.kind is FaultKind.UNFIT)
        return Standing(verdict=verdict, fault=last, severity=math.inf, lasts_s=DAY_S - last.age_s)
    control = max(fault.outlasted for fault in faults)
    return Standing(
        verdict=_verdict(faults, is_confirmed=control > Outlasted.HERE, may_exit=control is Outlasted.ELSEWHERE),
        fault=last,
        severity=math.inf,
        lasts_s=DAY_S - last.age_s,
        outlasted_after_s=LONGER * last.ran_s + SETTLE_S,
    )


def _by_chance(faults: list[Fault]) -> Standing | None:
    last = faults[-1]
    independent = list(filter(_is_independent, faults))
    proof = next(filter(_is_convincing, _tails(independent)), None)
    if proof is not None:
        verdict = _verdict(proof, is_confirmed=True, text=last.text)
        return Standing(verdict=verdict, fault=last, severity=math.inf, lasts_s=DAY_S - proof[-1].age_s)
    series = next(filter(_is_suspicious, _tails(faults)), None)
    if series is None or last.outlasted is Outlasted.HERE or last.age_s >= WEEK_S:
        return None
    return Standing(
        verdict=_verdict(series, is_confirmed=False),
        fault=last,
        severity=sum(1 / (1 + fault.seated_s + IDLE_SHARE * fault.age_s) for fault in faults[:-1]),
        lasts_s=WEEK_S - last.age_s,
        outlasted_after_s=_outlasted_after_s(series),
    )


def _is_independent(fault: Fault) -> bool:
    """Return whether `fault` is new evidence against its host: it came after new steps, and neither the ranks, an error
    of most nodes nor the network explains it."""
    return fault.follows_progress and not (fault.follows_ranks or fault.was_common or fault.is_of_network)


def _tails(faults: list[Fault]) -> list[list[Fault]]:
    """Return each suffix of `faults` that has at least two of them, the longest first."""
    return [faults[first:] for first in range(len(faults) - 1)]


def _outlasted_after_s(series: list[Fault]) -> float:
    interval_s = (series[0].seated_s - series[-1].seated_s) / (len(series) - 1)
    return LONGER * max(interval_s, series[-1].ran_s) + SETTLE_S


def _is_suspicious(series: list[Fault]) -> bool:
    first = series[0]
    last = series[-1]
    are_far_apart = first.seated_s - last.seated_s >= DAY_S and last.error != PASSING_NAN  # a NaN is rarer than a crash
    if len(series) == 2 and (first.error != last.error or last.was_common or are_far_apart):
        return False
    has_faded = last.seated_s >= _outlasted_after_s(series)
    return not has_faded and chance(series, min(last.share, SUSPICIOUS)) <= SUSPICIOUS


def _is_convincing(series: list[Fault]) -> bool:
    if series[-1].age_s >= DAY_S or chance(series, max(fault.share for fault in series)) > CONVINCING:
        return False
    has_moved = sum(count > 1 for count in Counter(fault.group_rank for fault in series).values()) > 1
    has_control = has_moved or any(fault.outlasted is Outlasted.ELSEWHERE for fault in series)
    return has_control or all(TABLE[fault.kind].proof is Proof.CHANCE for fault in series)


def _verdict(faults: list[Fault], *, is_confirmed: bool, may_exit: bool = False, text: str = "") -> BadHost:
    last = faults[-1]
    row = TABLE[last.kind]
    fault = row.fault.format(text=text or last.text)
    return BadHost(
        node_name=last.host.name,
        machine=last.host.machine or last.host.name,
        evidence=row.evidence,
        reason=row.reason.format(count=len(faults), others=_others(faults), text=text or last.text) + fault,
        fault_chars=len(fault),
        is_confirmed=is_confirmed,
        may_exit=may_exit,
    )
