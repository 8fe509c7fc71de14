"""A job that has never trained ends if its source has a mistake (Typo)."""

from __future__ import annotations

import re
import zlib

from msgspec.structs import replace

from rendezvousd.common.model import NO_PROGRESS
from rendezvousd.common.text import headline
from rendezvousd.core.failures import culprits
from rendezvousd.core.failures.streak import RoundEnd, Streak, Typo
from rendezvousd.core.job import Job
from rendezvousd.core.membership import shape
from rendezvousd.core.membership.cause import Cause, CauseKind
from rendezvousd.core.membership.node import NodeUid
from rendezvousd.core.round import Round

SET_UP_S = 60.0  # a longer round may have trained without reporting its steps
SWAPS_MAX = 3  # a mistake that only rank 0 meets follows it to each spare
_MISTAKE = re.compile(r"(?:Syntax|Indentation|Tab|Name|UnboundLocal)Error: ")  # with their subclasses


def count(before: Streak, cause: Cause, end: RoundEnd) -> Typo | None:
    """Count how many rounds in a row the same mistake in the source, such as a NameError, has broken, including the
    round that `cause` has just broken. None: the job may have trained, so this rule no longer applies."""
    last = before.typo if before.round else Typo()
    if last is None or end.reached is not None or end.has_resumed or end.ran_s > SET_UP_S:
        return None
    line = _mistake_in(cause)
    if not line:
        return Typo()
    error = zlib.crc32(line.encode(errors="replace"))
    return Typo(error, last.rounds + 1 if error == last.error else 1)


def ending(job: Job, round_: Round, typo: Typo | None) -> Cause | None:
    """Return the cause with which the job ends, if `typo` has broken `--no-progress-restarts` rounds in a row. None: it
    restarts as usual. The caller first tries the round without the nodes that `to_replace` names.

    Rule "Typo": The same SyntaxError or NameError in several rounds in a row ends a job that has reported no step, and
    has had no round of over a minute. If the job can do without the hosts that have the error, it tries that first.
    Why: No wait repairs the source, but one host may have an old copy. Any other error may be an outage.
    Checked in tests/daemon/sim/test_typos.py.

    For example, line 3 of the script raises the same NameError on all nodes in each round. The job ends although
    restarts are left.
    """
    cause = round_.causes[0]
    if typo is None or cause.failure is None or not 0 < _limit(job, round_) <= typo.rounds:
        return None
    name = _mistake_in(cause).partition(":")[0]
    often = f"the same {name} in {typo.rounds} rounds in a row" if typo.rounds > 1 else f"its {name} before any step"
    text = f"{cause.text}, with {often} (--no-progress-restarts)"
    return replace(cause, text=text, failure=replace(cause.failure, kind=NO_PROGRESS))


def to_replace(job: Job, round_: Round, typo: Typo) -> list[NodeUid]:
    """Return the nodes on which a mistake in the source has come, if the job can try another round without them,
    because they may have an old copy. Empty: that would not help."""
    failing = culprits.failing(job, round_)
    if len(failing) >= len(round_.seats) or typo.rounds >= _limit(job, round_) + SWAPS_MAX:
        return []
    return sorted(failing) if shape.usable_without(job, failing) >= job.spec.min_nodes else []


def _limit(job: Job, round_: Round) -> int:
    recap = culprits.recap_of(job, round_, round_.causes[0].uid)
    return 0 if recap is None else recap.no_progress_restarts


def _mistake_in(cause: Cause) -> str:
    """Return the line of the exception in `cause`, if it is a SyntaxError, a NameError or the like. Otherwise return an
    empty text, also for a worker that a signal has killed, which may have caught that exception."""
    if cause.kind is not CauseKind.WORKER_FAILED or cause.failure is None or cause.failure.signal:
        return ""
    line = headline(cause.failure.text)
    return line if _MISTAKE.match(line) else ""
