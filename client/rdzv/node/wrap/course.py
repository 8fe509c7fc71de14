"""What has happened in a wrapped command, and what follows from it."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, replace

from rendezvousd.common.exit_codes import USAGE

_NAME_THE_JOB = ("rdzv_id", "rdzv_endpoint", "master_addr")


@dataclass(frozen=True, slots=True, kw_only=True)
class WrapProgress:
    running: int = 0  # launchers
    last_code: int | None = None  # of the launcher that ended last. None: there was none
    command_code: int | None = None  # None: the command runs
    stopped_by: int = 0  # the first signal that stops this node
    refused_code: int = 0  # of a launch that did not start
    rehearses: bool = False  # the command ends with its first launcher, whose code is the verdict

    @property
    def has_launched(self) -> bool:
        return self.running > 0 or self.last_code is not None or self.refused_code > 0


def refusal(course: WrapProgress, options: Collection[str]) -> tuple[int, str] | None:
    """Return the exit code and the reason if another launcher must not start. `options`: ours, by dest."""
    if course.stopped_by:
        return 128 + course.stopped_by, "no further launch starts, because this node was stopped"
    if course.rehearses and course.last_code is not None:
        return 1, "no further launch starts, because the rehearsal is over"
    named = [dest for dest in _NAME_THE_JOB if dest in options]
    if course.running and named:
        # The second one would be a spare, and would report the success of the first one as its own.
        option = f"--{named[0].replace('_', '-')}"
        return USAGE, f"the command starts two launchers at once, and {option} would make them one job: wrap each one"
    return None


def after_stop(course: WrapProgress, number: int) -> WrapProgress:
    """Return the course after the first signal that stops this node. If it ends the wait for a launch in the
    background, the command's own code would report a success."""
    is_waiting = outcome(course) is not None
    return replace(course, stopped_by=number, command_code=128 + number if is_waiting else course.command_code)


def outcome(course: WrapProgress) -> int | None:
    """Return the wrapper's exit code. None: it must wait. The failure of a launcher comes before the command's code,
    because parents change or drop it."""
    if course.running or course.command_code is None:
        return None
    if course.rehearses:
        return (course.command_code or 1) if course.last_code is None else course.last_code
    return course.last_code or course.refused_code or course.command_code
