"""The text of one transcript: what happens, what nodes report, what the daemon sends, and how it explains the job."""

from __future__ import annotations

import contextlib
import re
import textwrap
from collections.abc import Iterator

from rendezvousd.common.model import WaitReason, WorkerGroupPhase
from rendezvousd.core.assignment import Assigned, DesiredState, Waiting
from rendezvousd.core.exit_text import describe_end
from rendezvousd.core.membership.node import Departure, Failure, NodeReport, WorkerGroupStatus
from rendezvousd.core.membership.state import Ending
from tests.support.fake_node import DaemonMessage

WIDTH = 99
COUNTDOWN = re.compile(r"\d+ s\b")
WAITS = {
    WaitReason.GATHERING: "wait for a round",
    WaitReason.RECOVERING: "wait while the daemon recovers the job",
    WaitReason.SPARE: "wait as a spare",
    WaitReason.GROWING: "wait to be let in",
    WaitReason.COOLDOWN: "sit out",
}


class Transcript:
    """Collects lines. A report, a desired state or an explanation that repeats the last one is left out."""

    def __init__(self, title: str, about: str) -> None:
        self._lines = [title, "=" * len(title), "", *textwrap.wrap(about, WIDTH)]
        self._shown_at = ""
        self._last: dict[str, str] = {}

    def directive(self, at: float, text: str) -> None:
        self._lines.append("")
        self._shown_at = ""
        self._write(at, text, "")

    def reported(self, at: float, node: str, text: str, daemon: str = "daemon") -> None:
        self._changed(at, f"{node} → {daemon}", text)

    def desired(self, at: float, node: str, text: str, daemon: str = "daemon") -> None:
        self._changed(at, f"{daemon} → {node}", text)

    def explained(self, at: float, text: str) -> None:
        self._changed(at, "job", text)

    def alerted(self, at: float, text: str) -> None:
        self._changed(at, "alert", text)

    @contextlib.contextmanager
    def silence(self) -> Iterator[None]:
        """Write nothing that happens in this scope."""
        before = list(self._lines)
        yield
        self._lines = before

    def forget(self, who: str) -> None:
        """Write the next messages from and to this node, or the next line of the job, even if they repeat the last."""
        for key in [key for key in self._last if who in key.split(" ")]:
            del self._last[key]

    def _changed(self, at: float, who: str, text: str) -> None:
        without_countdown = COUNTDOWN.sub("", text)
        if self._last.get(who) != without_countdown:
            self._last[who] = without_countdown
            self._write(at, text, f"{who:<13}")

    def _write(self, at: float, text: str, who: str) -> None:
        time = f"{at:.1f} s"
        start = f"{'' if time == self._shown_at else time:>7}  {'  ' + who if who else ''}"
        self._shown_at = time
        self._lines += textwrap.wrap(
            text, WIDTH, initial_indent=start, subsequent_indent=" " * len(start), break_on_hyphens=False
        )

    @property
    def text(self) -> str:
        return "\n".join(self._lines) + "\n"


# ------------------------------------------------------------------------------------------------ messages in short


def report_text(report: NodeReport) -> str:
    """Return what a node reports: the state of its workers, its offer, whether it leaves."""
    parts = []
    if report.worker_group is not None:
        parts.append(_worker_group(report.worker_group))
    if report.offer is not None:
        parts.append("ready for a round")
    if report.leaving is not None:
        parts.append(f"leaving ({report.leaving})")
    if report.outcome_seen:
        parts.append("has the outcome")
    return ", ".join(parts) or "not ready yet"


def _worker_group(group: WorkerGroupStatus) -> str:
    text = f"round {group.round}: {_phase(group)}"
    if group.phase is not WorkerGroupPhase.RUNNING and group.alive:
        text += f", {_workers(group.alive)} still alive"
    if group.store_lost:
        text += ", its bootstrap store is lost"
    if group.master_unreachable:
        text += ", the bootstrap store is unreachable"
    return text


def _phase(group: WorkerGroupStatus) -> str:
    match group.phase:
        case WorkerGroupPhase.RUNNING:
            return f"{_workers(group.alive)} running"
        case WorkerGroupPhase.FAILED:
            return " and ".join(_failure(failure) for failure in group.failures)
        case WorkerGroupPhase.LEASE_EXPIRED:
            return "workers stopped because the lease expired"
        case phase:
            return f"workers {phase.value}"


def _failure(failure: Failure) -> str:
    return f"rank {failure.rank} {describe_end(failure)}"


def _workers(count: int) -> str:
    return f"{count} worker{'s' if count != 1 else ''}"


def desired_text(message: DaemonMessage, group: WorkerGroupStatus | None) -> str:
    """Return what the daemon sends to a node with these workers."""
    text = _desired(message.desired_state)
    if group is None or not group.alive or group.round_uid == message.active_round_uid:
        return text
    return f"stop the workers of round {group.round}; {text}"


def _desired(desired: DesiredState) -> str:
    match desired:
        case Assigned(round_, seat):
            last = seat.first_rank + seat.slots - 1
            ranks = f"rank {seat.first_rank}" if seat.slots == 1 else f"ranks {seat.first_rank} to {last}"
            restart = f" (restart {round_.restart_count})" if round_.restart_count else ""
            return f"run round {round_.number}{restart}: {ranks} of {round_.world_size}, store on {round_.master.name}"
        case Waiting(reason, left_s):
            return WAITS[reason] if left_s is None else f"{WAITS[reason]}, {left_s:.0f} s left"
        case Ending():
            then = "exit" if desired.may_exit else "stay until all nodes have it"
            return f"the job has ended ({desired.outcome.value}), exit code {desired.exit_code}: {then}"
        case Departure():
            return f"{'removed' if desired.removed else 'the leave is noted'}, exit with code {desired.exit_code}"
