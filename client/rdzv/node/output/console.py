"""The launcher's own lines on stderr."""

from __future__ import annotations

import math
import re
import textwrap
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from signal import SIGINT
from typing import TYPE_CHECKING, Protocol

from msgspec.structs import replace

from rdzv.compat import debug_log
from rdzv.node.agent.line_kinds import LineKind
from rdzv.node.agent.model import WORKER_HUNG, Cause, Failure
from rdzv.node.agent.orders import Exit, LogLine, Topic
from rdzv.node.output import marks
from rdzv.node.output.failure_report import crash_stack
from rdzv.node.output.wait import CLOCK_S, Wait, substance
from rdzv.node.output.writer import StreamWriter
from rendezvousd.common.backports import assert_never
from rendezvousd.common.text import exception_at, headline, one_line

if TYPE_CHECKING:
    from rdzv.node.output.terminal import Terminal

# The last line of a failure is quoted, unless the worker printed its traceback at most this many lines before.
NEAR_LINES = 20

STOPPED_BY = (9, 15)  # signals that other processes send

NARROW = 40  # in less room than this, lines are not wrapped

_TIME = "%Y-%m-%d %H:%M:%S"
_PLAIN = LogLine(Topic.NEWS, "")
_DETAIL = LogLine(Topic.NEWS, "", kind=LineKind.DETAIL)
_BREAKS = re.compile(r"(?<=;) |(?<=\D:)(?<!^warning:) ")  # not after a port


@dataclass(frozen=True, slots=True)
class _Due:
    line: LogLine
    at: float


class Foldable(Protocol):
    """The output of a worker that is held back."""

    @property
    def folded(self) -> int:
        """Return the number of lines."""

    @property
    def interrupted(self) -> bool:
        """Return whether it is of a KeyboardInterrupt."""

    @property
    def repeated(self) -> bool:
        """Return whether it has the error of the last try of an outage."""

    def unfold(self) -> None:
        """Show the output."""

    def unfold_other_lines(self) -> None:
        """Show the lines that must not be hidden with the traceback."""


class Console:
    """Prints lines with a prefix, in order. `close` must be called to write the last ones.

    On a terminal the reason for a wait is one line below all others, with a clock. It is gone when the wait is over.
    """

    def __init__(
        self,
        name: str,
        writer: StreamWriter,
        *,
        log_time: bool = False,
        terminal: Callable[[], Terminal] | None = None,
        is_marked: bool = False,
    ) -> None:
        """`log_time`: start each line with the date and time. `terminal`: makes the renderer for a terminal.
        `is_marked`: write each line with its kind, for `rdzvrun --hosts`."""
        self._is_marked = is_marked
        self.writer = writer
        self._prefix = f"[{name}] "
        self._log_time = log_time
        self._make_terminal = terminal
        self._terminal: Terminal | None = None
        self._wait: Wait | None = None
        self._key_printed = ""  # of the wait that was printed last
        self._cause: _Due | None = None  # why the last round broke, not printed yet
        self._cause_printed = ""
        self._last: Cause | None = None  # the cause that was printed last
        self._folds: list[tuple[int, Foldable]] = []  # ranks with their held-back output
        self._quoted: dict[tuple[int, int], int] = {}  # rank and pid → number of lines when its stderr was shown

    def log(self, line: LogLine, now: float) -> None:
        """Print a line, or schedule the reason for a wait or the cause of a break. `now` is from any monotonic
        clock."""
        match line.topic:
            case Topic.WAIT | Topic.NEWS if line.is_repeated:
                self.end_wait()
            case Topic.WAIT:
                if line.after_s and (self._wait is None or substance(line.text) != self._wait.reason):
                    debug_log.detail(line.text)
                if self._wait is None:
                    self._wait = Wait.begin(line, now, self._key_printed)
                else:
                    self._wait.change(line, now)
                self.tick(now)
            case Topic.CAUSE:
                at = now + line.after_s if self._cause is None else min(self._cause.at, now + line.after_s)
                self._cause = _Due(_with_text(line, self._cause), at)
                self.tick(now)
            case Topic.NEWS:
                self._print_cause()
                self._print_folds(self._last)
                self.end_wait()
                self._put(line.text, about=line)
            case Topic.WARN:
                self._put(line.text, "yellow", about=line)
            case _:
                assert_never(line.topic)

    def debug(self, text: str) -> None:
        """Print a line of `--log-level=debug`. It is not wrapped, so that grep finds all of it."""
        self._put(f"debug: {one_line(text)}", "dim", quoted=True)

    def wakes_at(self) -> float | None:
        """Return when `tick` has something to print."""
        instants = [self._cause.at] if self._cause is not None else []
        if self._wait is not None and self._can_pin():
            instants.append(self._wait.pin_at)
        elif self._wait is not None and self._cause is None and self._wait.due_at < math.inf:
            instants.append(max(self._wait.due_at, self._wait.pin_at))
        return min(instants, default=None)

    def tick(self, now: float) -> None:
        """Print what is due: first why the round broke, then why the node waits."""
        if self._cause is not None and now >= self._cause.at:
            self._print_cause()
        wait = self._wait
        if wait is None or now < wait.pin_at:
            return
        if self._can_pin():
            self._pin(wait, now)
        else:
            self._print_wait(wait, now)

    def end_wait(self) -> None:
        """The node no longer waits, or its clock stops."""
        self._wait = None
        self.writer.pin(b"")

    def fold(self, rank: int, stream: Foldable) -> None:
        """Hold back the output of a worker that probably failed because of another one, until the cause is printed."""
        self._folds.append((rank, stream))

    def quoted(self, rank: int, pid: int) -> None:
        """Record that the last output of a failed worker has just been shown."""
        self._quoted[rank, pid] = self.writer.lines

    def finish(self, end: Exit, notes: Sequence[str] = ()) -> None:
        """Print the end of the job, with the full root cause last. `notes`: lines that come just before."""
        self.end_wait()
        cause = self._cause.line.cause if self._cause is not None else None
        if cause is not None and cause.text in end.text:
            self._cause = None
        self._print_cause()
        self._print_folds(end.cause or self._last)
        for note in notes:
            self._put(note)
        kind = LineKind.OUTCOME if end.is_outcome else LineKind.BAD_HOST if end.is_bad_host else LineKind.LEFT
        style = "bold red" if end.code or end.lacks_output else "green"
        self._put(end.text, style, about=LogLine(Topic.NEWS, end.text, kind=kind))
        if end.cause is not None and end.cause.failure is not None:
            facts, *text = self._about(end.cause.failure, hung=end.cause.kind == WORKER_HUNG)
            kind = LineKind.SHOWN_ABOVE if self._is_near(end.cause.failure) else LineKind.DETAIL
            self._put(f"  {facts}", about=LogLine(Topic.NEWS, facts, kind=kind))
            if "\n".join(text) not in end.text:  # it is there if a worker could not be started
                for line in text:
                    self._put(f"  {line}", quoted=True, about=_DETAIL)

    def close(self) -> None:
        """See StreamWriter.close."""
        self.writer.close()

    def _print_wait(self, wait: Wait, now: float) -> None:
        if self._cause is None and now >= wait.due_at:
            wait.printed = wait.reason
            self._key_printed = wait.line.key
            self._put(wait.text, about=wait.line)

    def _print_cause(self) -> None:
        """Print why the last round broke, if this is due. If the cause has grown since the last time, print only the
        new part."""
        if self._cause is None:
            return
        line, self._cause = self._cause.line, None
        self._last = line.cause
        if line.is_repeated:
            self._folds = []
            self._put(line.text, "yellow", about=line)
            return
        self._print_folds(line.cause)
        before, self._cause_printed = self._cause_printed, line.text
        if before and line.text.startswith(f"{before}; "):
            self._put(line.text.removeprefix(f"{before}; "), about=line)
            return
        self._put(line.text, "yellow", about=line)
        failure = line.cause.failure if line.cause is not None else None
        if failure is None or failure.signal in STOPPED_BY:
            return  # its last line is unrelated to the signal
        last = headline(failure.text)
        if last not in line.text and (
            line.cause is None or line.cause.kind == WORKER_HUNG or (failure.rank, failure.pid) not in self._quoted
        ):
            for quote in _crash_of(failure) or [last]:
                self._put(f"  {quote}", quoted=True, about=_DETAIL)

    def _print_folds(self, cause: Cause | None) -> None:
        """Print one line for each worker whose output is held back. Print the output itself if no earlier failure is
        known."""
        failure = cause.failure if cause is not None else None
        folds, self._folds = self._folds, []
        interrupted = 0
        for rank, stream in folds:
            if stream.interrupted and not (failure is not None and failure.rank == rank and failure.signal == SIGINT):
                stream.unfold_other_lines()
                interrupted += stream.folded
            elif stream.repeated or (failure is not None and (failure.victim or failure.rank == rank)):
                stream.unfold()
            else:
                stream.unfold_other_lines()
                self._put(f"rank {rank} lost its peers, {stream.folded} lines hidden (see --console=all)")
        if interrupted:
            self._put(f"the workers were interrupted, {interrupted} lines hidden (see --console=all)")

    def _about(self, failure: Failure, *, hung: bool) -> list[str]:
        """Return the details of the failed worker that the line before does not have. `hung`: its text is a stack,
        which the worker has not printed."""
        ended_at = time.strftime(_TIME, time.localtime(failure.ended_unix_s))
        facts = [f"local rank {failure.local_rank}"]
        facts += [f"pid {failure.pid}"] if failure.pid else []
        facts += [ended_at] if failure.ended_unix_s else []
        near = self._is_near(failure) and not hung
        if near and (stack := _crash_of(failure)):
            return [", ".join(facts), *stack]
        if failure.text and near:
            has_raised = not failure.signal and exception_at(failure.text) is not None
            facts.append(f"output above: {headline(failure.text)}" if has_raised else "output above")
        return [", ".join(facts), *([] if near else failure.text.splitlines())]

    def _is_near(self, failure: Failure) -> bool:
        """Return whether the last output of this worker is a few lines above."""
        shown_at = self._quoted.get((failure.rank, failure.pid))
        return shown_at is not None and self.writer.lines - shown_at <= NEAR_LINES

    def _screen(self) -> Terminal | None:
        """Return the terminal. It is made late, because this takes time."""
        if self._make_terminal is not None:
            self._terminal, self._make_terminal = self._make_terminal(), None
        return self._terminal

    def _can_pin(self) -> bool:
        terminal = self._screen()
        return terminal is not None and terminal.can_pin

    def _pin(self, wait: Wait, now: float) -> None:
        """Show the reason for a wait below all other lines. If it does not fit there, print it once."""
        terminal = self._screen()
        assert terminal is not None
        room = terminal.columns - len(self._prefix)
        if "\n" in wait.text or len(wait.text) > room:
            self._print_wait(wait, now)
        wait.pin_at = now + CLOCK_S
        self.writer.pin(terminal.cut(self._prefix, wait.clocked(now)).encode("utf-8", "backslashreplace"))

    def _put(self, text: str, style: str = "", *, quoted: bool = False, about: LogLine = _PLAIN) -> None:
        """`about`: has the topic and the kind of the text."""
        if self._is_marked:
            self.writer.put(b"".join(map(marks.encode, _marked(text, about))), own=True)
            return
        text = f"warning: {text}" if about.topic is Topic.WARN else text
        prefix = (time.strftime(_TIME + " ") if self._log_time else "") + self._prefix
        terminal = self._screen()
        lines = text.splitlines() or [""]
        if not quoted:  # paths and exceptions must not control the terminal
            lines = [one_line(it.expandtabs()) for it in lines]
        width = 0 if terminal is None else terminal.width - len(prefix)  # in a file, grep must find the whole line
        if not quoted and width >= NARROW:
            lines = [part for line in lines for part in wrapped(line, width)]
        if terminal is not None:
            lines = [terminal.styled(prefix, "dim") + terminal.styled(line, style) for line in lines]
        else:
            lines = [f"{prefix}{line}" for line in lines]
        self.writer.put("".join(f"{line}\n" for line in lines).encode("utf-8", "backslashreplace"), own=True)


def _marked(text: str, about: LogLine) -> list[marks.Marked]:
    first, *details = text.splitlines() or [""]
    head = marks.Marked(first, about.kind, about.round, about.for_job, is_warning=about.topic is Topic.WARN)
    return [head, *(marks.Marked(line, LineKind.DETAIL) for line in details)]


def _crash_of(failure: Failure) -> list[str]:
    return crash_stack(failure.text) if failure.signal else []


def _with_text(line: LogLine, before: _Due | None) -> LogLine:
    """Return the line with the failure's text. A daemon sends this text once, so a cause in two parts has it only in
    the first."""
    old = before.line.cause if before is not None else None
    new = line.cause
    if old is None or new is None or old.failure is None or new.failure is None or new.failure.text:
        return line
    if old.failure.rank != new.failure.rank:
        return line
    return replace(line, cause=replace(new, failure=old.failure))


def wrapped(line: str, width: int) -> list[str]:
    """Return the line in parts of at most `width` columns. It breaks after semicolons and colons, and between other
    words only where this is not enough."""
    indent = " " * (len(line) - len(line.lstrip()) + 2)
    lines: list[str] = []
    for part in _BREAKS.split(line):
        if lines and len(lines[-1]) + 1 + len(part) <= width:
            lines[-1] += f" {part}"
        else:
            lines.append(indent + part if lines else part)
    return [
        part
        for line in lines
        for part in textwrap.wrap(line, width, subsequent_indent=indent, break_long_words=False, break_on_hyphens=False)
        or [""]
    ]
