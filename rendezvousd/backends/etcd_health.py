"""The health of etcd in words, for the log and for the explanation of each job."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, replace

from rendezvousd.backends.etcd_errors import NOSPACE, EtcdError, EtcdTrouble
from rendezvousd.etcd_pb import etcd_pb2 as pb

log = logging.getLogger(__name__)

# An answer that takes this long counts as slow. A node waits for two or three answers.
SLOW_S = 0.5
# Members elect a leader within a second or two. Without one for longer, too few of them are up.
LEADERLESS_S = 5.0
# A trouble ends if it does not occur again within this time. Attempts are at most a timeout and a pause apart.
FORGOTTEN_S = 10.0
# Interval at which a trouble is logged again, because operators read the end of a log.
REMIND_S = 60.0

Answers = Mapping[str, pb.StatusResponse | EtcdError]  # by endpoint
Statuses = Callable[[], Awaitable[Answers]]

# Only the status of all members distinguishes these troubles. One call only shows that one member did not answer.
_UNCLEAR = (
    EtcdTrouble.UNREACHABLE,
    EtcdTrouble.SLOW,
    EtcdTrouble.CHANGING_LEADER,
    EtcdTrouble.NO_QUORUM,
    EtcdTrouble.LEARNER,
    EtcdTrouble.BROKEN,
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Report:
    """One trouble. Instants are those of the event loop."""

    trouble: EtcdTrouble
    text: str
    path: str  # of the method that failed
    since_at: float
    met_at: float
    logged_at: float


class EtcdHealth:
    """The health of etcd, derived from the calls of one client."""

    def __init__(self, statuses: Statuses) -> None:
        self._statuses = statuses
        self._report: Report | None = None
        self._look: asyncio.Task[None] | None = None

    @property
    def trouble(self) -> EtcdTrouble | None:
        """What is wrong. None: nothing is known to be."""
        report = self._current()
        return None if report is None else report.trouble

    def describe(self) -> str:
        """Return what is wrong, why and for how long, in one line. Empty: nothing."""
        report = self._current()
        if report is None:
            return ""
        lasted_s = asyncio.get_running_loop().time() - report.since_at
        return f"etcd {report.trouble.value} (for {lasted_s:.0f} s): {report.text}"

    def worked(self, path: str, took_s: float) -> None:
        """Record that a call was answered."""
        if took_s >= SLOW_S:
            self._note(EtcdTrouble.SLOW, f"it took {took_s:.1f} s to answer", path)
            return
        report = self._report
        if report is None or (report.trouble not in _UNCLEAR and report.path != path):
            return  # an etcd without space still answers reads
        lasted_s = asyncio.get_running_loop().time() - report.since_at
        log.info("etcd answers again, after %.1f s in which it %s", lasted_s, _past(report.trouble))
        self._report = None

    def failed(self, target: str, path: str, failure: EtcdError) -> EtcdError:
        """Record that a call failed, and return the failure."""
        if failure.trouble is EtcdTrouble.MISUSED:
            return failure  # the request was wrong, and not etcd
        report = self._current()
        known = report is not None and report.trouble in _UNCLEAR and failure.trouble in _UNCLEAR
        if known and report is not None:  # the status of all members shows more than this failure
            self._report = replace(report, met_at=asyncio.get_running_loop().time())
            self._remind(self._report)
        else:
            self._note(failure.trouble, f"{target}: {failure.text}", path)
        if failure.trouble in _UNCLEAR and (self._look is None or self._look.done()):
            self._look = asyncio.create_task(self._diagnose())
        return failure

    async def close(self) -> None:
        """Cancel the diagnosis."""
        if self._look is not None:
            self._look.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await self._look

    async def _diagnose(self) -> None:
        """Ask all members for their status, and record what it means."""
        answers = await self._statuses()
        report = self._current()
        if report is None or report.trouble not in _UNCLEAR:
            return
        lasted_s = asyncio.get_running_loop().time() - report.since_at
        found = diagnose(answers, lasted_s)
        if found is not None:
            self._note(*found, report.path)

    def _current(self) -> Report | None:
        if self._report is not None and asyncio.get_running_loop().time() - self._report.met_at > FORGOTTEN_S:
            self._report = None
        return self._report

    def _note(self, trouble: EtcdTrouble, text: str, path: str) -> None:
        now, before = asyncio.get_running_loop().time(), self._current()
        since_at = now if before is None else before.since_at
        logged_at = now
        if before is not None and before.trouble is trouble:
            logged_at = before.logged_at
        else:
            log.warning("etcd %s: %s", trouble.value, text)
        report = Report(trouble=trouble, text=text, path=path, since_at=since_at, met_at=now, logged_at=logged_at)
        self._report = report
        self._remind(report)

    def _remind(self, report: Report) -> None:
        """Log a lasting trouble again."""
        if report.met_at >= report.logged_at + REMIND_S:
            log.warning("%s", self.describe())
            self._report = replace(report, logged_at=report.met_at)


def diagnose(answers: Answers, lasted_s: float) -> tuple[EtcdTrouble, str] | None:
    """Return what the status of all members means, `lasted_s` after the trouble began. None: they are healthy."""
    alive = [answer for answer in answers.values() if isinstance(answer, pb.StatusResponse)]
    silent = {target: answer for target, answer in answers.items() if isinstance(answer, EtcdError)}
    learners = [t for t, answer in answers.items() if isinstance(answer, pb.StatusResponse) and answer.is_learner]
    count = f"{len(alive)} of {len(answers)} endpoint{'s' if len(answers) > 1 else ''}"
    if not alive:
        unreachable = all(answer.trouble is EtcdTrouble.UNREACHABLE for answer in silent.values())
        trouble = EtcdTrouble.UNREACHABLE if unreachable else EtcdTrouble.SLOW
        return trouble, f"{count} answer{'s' if len(answers) == 1 else ''}; {_each(silent)}"
    if len(learners) == len(alive):
        others = f"; {_each(silent)}" if silent else ""
        return EtcdTrouble.LEARNER, f"of the endpoints only {', '.join(learners)} answers, as a learner{others}"
    if any("space" in error.lower() for answer in alive for error in answer.errors):
        return EtcdTrouble.OUT_OF_SPACE, NOSPACE
    if not any(answer.leader for answer in alive):
        few = len(answers) > 1 and 2 * len(alive) <= len(answers)
        lost = few or lasted_s >= LEADERLESS_S
        trouble = EtcdTrouble.NO_QUORUM if lost else EtcdTrouble.CHANGING_LEADER
        return trouble, f"{count} answer{'s' if len(alive) == 1 else ''}, and know{'s' * (len(alive) == 1)} no leader"
    return None


def _each(silent: Mapping[str, EtcdError]) -> str:
    """Return the failures of the members in words. Members with the same failure are named together."""
    by_text: dict[str, list[str]] = {}
    for target, error in silent.items():
        by_text.setdefault(error.text.replace(target, "it"), []).append(target)
    return "; ".join(f"{', '.join(targets)}: {text}" for text, targets in by_text.items())


def _past(trouble: EtcdTrouble) -> str:
    return {
        EtcdTrouble.UNREACHABLE: "could not be reached",
        EtcdTrouble.SLOW: "was too slow",
        EtcdTrouble.CHANGING_LEADER: "was changing its leader",
        EtcdTrouble.NO_QUORUM: "had no quorum",
        EtcdTrouble.LEARNER: "was asked at a learner",
        EtcdTrouble.OUT_OF_SPACE: "was out of space",
        EtcdTrouble.PASSWORD: "refused the password",
        EtcdTrouble.DENIED: "denied permission",
        EtcdTrouble.BROKEN: "failed",
        EtcdTrouble.MISUSED: "did not accept the request",
    }[trouble]
