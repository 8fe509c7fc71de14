"""Read a failed worker's error file and stderr."""

from __future__ import annotations

import json
import os
import re
import signal
import stat
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import dropwhile, takewhile
from typing import Any

from rdzv.api.secondary import ESCAPE, RANK_PREFIX, looks_like_victim
from rdzv.compat import debug_log
from rdzv.compat.swallowed import log_swallowed, suppress
from rendezvousd.common.model import LIBRARIES
from rendezvousd.common.stacks import innermost, without_ours
from rendezvousd.common.text import TRACEBACK, cut, cut_note, exception_at, with_indented_notes

# A worker may write a file of any size. Files up to this size are parsed as a whole. Of larger files, both ends are
# searched for the fields.
READ_BYTES_MAX = 1 << 20
# The text is part of every NodeReport until the failure is settled.
MESSAGE_BYTES_MAX = 1 << 10
TRACEBACK_BYTES_MAX = 4 << 10


@dataclass(frozen=True, slots=True, kw_only=True)
class ErrorReport:
    """The error that a worker reported. Both texts are bounded, valid UTF-8, and without NUL."""

    message: str
    traceback: str  # empty: none
    is_secondary: bool = False  # by the whole texts, before they were cut


def read_error_file(path: str | os.PathLike[str]) -> ErrorReport | None:
    """Return the report that torch's `@record`, or a similar handler, wrote to TORCHELASTIC_ERROR_FILE. A truncated,
    oversized or foreign file gives what can be read of it. Return None if there is no regular file, or an empty one."""
    try:
        text = _read_ends(path)
    except OSError:
        log_swallowed()
        return None
    if not text.strip():
        return None
    try:
        data = json.loads(text)
    except (ValueError, RecursionError):
        log_swallowed()
        return _salvage(text)
    return _report(data, text)


def _read_ends(path: str | os.PathLike[str]) -> str:
    """Return the file's text; of a large one the beginning and the end. Raises OSError, also if it is not a regular
    file."""
    # The file may be a FIFO, and opening it must not wait for a writer.
    with open(os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC), "rb") as file:
        status = os.fstat(file.fileno())
        if not stat.S_ISREG(status.st_mode):
            raise OSError(f"{os.fspath(path)} is not a regular file")
        if status.st_size <= READ_BYTES_MAX:
            return file.read(READ_BYTES_MAX).decode("utf-8", "backslashreplace")
        head = file.read(READ_BYTES_MAX // 2)
        file.seek(status.st_size - READ_BYTES_MAX // 2)
        tail = file.read(READ_BYTES_MAX // 2)
    cut_bytes = status.st_size - READ_BYTES_MAX
    # Plain text, which is never valid JSON, so it is not mistaken for a whole report.
    return (head + cut_note(cut_bytes).encode() + tail).decode("utf-8", "backslashreplace")


def _report(data: Any, text: str) -> ErrorReport:
    """`@record` writes {"message": {"message": ..., "extraInfo": {"py_callstack": ..., "timestamp": "..."}}}. Older
    handlers write {"message": "...", "timestamp": ...}. All other content is shown unchanged."""
    message = data.get("message") if isinstance(data, dict) else None
    if isinstance(message, str):
        return _bounded(message, "")
    if isinstance(message, dict):
        extra = message.get("extraInfo")
        extra = extra if isinstance(extra, dict) else {}
        stack = extra.get("py_callstack")
        shown = message.get("message")
        return _bounded(shown if isinstance(shown, str) else text, stack if isinstance(stack, str) else "")
    return _bounded(text, "")


def _salvage(text: str) -> ErrorReport:
    """Return the fields that can be found in a file that is not valid JSON."""
    message = _string_field(text, "message")
    stack = _string_field(text, "py_callstack")
    if message is None and stack is None:
        return _bounded(text, "")
    return _bounded(message or "", stack or "")


def _string_field(text: str, name: str) -> str | None:
    """Return the value of a JSON string field, up to where it is cut."""
    found = re.search(rf'"{name}":\s*"([^"\\]*(?:\\.[^"\\]*)*)', text, re.DOTALL)
    if found is None:
        return None
    with suppress(ValueError):  # cut within an escape sequence: show it unchanged
        return str(json.loads(f'"{found[1]}"', strict=False))
    return found[1]


def _bounded(message: str, traceback: str) -> ErrorReport:
    return ErrorReport(
        message=cut(message.strip(), MESSAGE_BYTES_MAX),
        traceback=shortened(traceback.strip()),
        is_secondary=looks_like_victim(traceback or message),
    )


_LAST_LINES = 30  # of a worker without a report; a traceback at its end is kept whole
_PRECEDING_LINES = 10
_CONTROL = re.compile(r"[\x00-\x08\x0b-\x1f\x7f]")
_EXCEPTION = re.compile(r"(?:\[rank\d+\]: )?[A-Za-z_][\w.<>]*(?::|$)")
_UNCAUGHT = "terminate called after throwing an instance of"  # an exception of C++
_CPP_FRAME = re.compile(r"frame #\d+: |Exception raised from .*\(most recent call first\)")
CRASH = "Fatal Python error: "  # faulthandler's first line
CRASH_SIGNALS = (signal.SIGSEGV, signal.SIGBUS, signal.SIGABRT, signal.SIGILL, signal.SIGFPE)
_OF_CRASH = re.compile(r"$|  |Extension modules: |.*\(most recent call first\):$")
_CHAINED = ("During handling of the above exception", "The above exception was the direct cause")


def last_words(tail: bytes) -> str:
    """Return `last_output`, bounded like a report's traceback."""
    return shortened(last_output(tail))


def last_output(tail: bytes) -> str:
    """Return the end of a worker's stderr: its last traceback and the lines after it, or else its last lines. It has no
    colours, and progress bars have their last state."""
    lines, start = _lines(tail)
    return "\n".join(lines[start:]).strip()


def preceding_output(tail: bytes) -> str:
    """Return the last lines before the last traceback of a worker's stderr, or the innermost frames of a child
    that has crashed. Empty: it has no traceback."""
    lines, start = _lines(tail)
    if not any(TRACEBACK in line for line in lines):
        return ""
    shown = lines[:start][-_PRECEDING_LINES:]
    if crashes := [at for at, line in enumerate(lines[:start]) if CRASH in line]:
        frames = [line for line in lines[crashes[-1] : start] if line.startswith('  File "')]
        own = next((at for at, line in enumerate(frames) if not any(path in line for path in LIBRARIES)), 0)
        shown = [lines[crashes[-1]], *frames[: min(own, 2)], *frames[own : own + 2]]
    return cut("\n".join(shown).strip(), MESSAGE_BYTES_MAX)


def _lines(tail: bytes) -> tuple[list[str], int]:
    """Return the plain lines, and the index at which `last_output` begins."""
    text = ESCAPE.sub("", tail.decode("utf-8", "backslashreplace"))
    text = re.sub(f"{debug_log.PREFIX}.*\n?", "", text)  # an ignored error is not the worker's failure
    lines = [_CONTROL.sub("", line) for line in _without_returns(text.strip().split("\n"))]
    lines = [line[found.end() :] if (found := RANK_PREFIX.match(line)) else line for line in lines]
    if any(_UNCAUGHT in line for line in lines):  # as from NCCL's watchdog, whose frames would push its message out
        lines = [line for line in lines if not _CPP_FRAME.match(line)]
    lines = _with_short_crash(lines)
    starts = [i for i, line in enumerate(lines) if TRACEBACK in line]
    start = max([0, len(lines) - _LAST_LINES, *(i for i, line in enumerate(lines) if _UNCAUGHT in line)])
    if starts:
        start = starts.pop()
        while starts and any(word in line for line in lines[max(0, start - 3) : start] for word in _CHAINED):
            start = starts.pop()
    return [line.rstrip() for line in lines], start


def _without_returns(lines: list[str]) -> Iterator[str]:
    """Yield each line with the last state of its progress bar. In an exception, a carriage return is data."""
    is_in_traceback = False
    for line in (line.rstrip("\r") for line in lines):
        is_exception = is_in_traceback and _EXCEPTION.match(line) is not None
        yield line.replace("\r", "\\r") if is_exception else line.rpartition("\r")[2]
        is_in_traceback = TRACEBACK in line or (is_in_traceback and not is_exception)


def _with_short_crash(lines: list[str]) -> list[str]:
    """Return the lines with a final crash in the order of a traceback, so that they end with its place and its reason.

    faulthandler prints the reason first, then all threads, and last the names of all extension modules.
    """
    at = max((at for at, line in enumerate(lines) if CRASH in line or TRACEBACK in line), default=None)
    if at is None or CRASH not in lines[at]:
        return lines
    dump = list(takewhile(_OF_CRASH.match, lines[at + 1 :]))
    later = lines[at + 1 + len(dump) :]
    frames = _crashed_frames(dump)
    if uncaught := [number for number, line in enumerate(lines[:at]) if _UNCAUGHT in line]:
        after = uncaught[-1] + 1
        message = "\n".join(lines[after:at]).rstrip().splitlines()  # it says more than "Aborted"
        return [*lines[:after], *frames, *message, *later]
    unfinished, _, reason = lines[at].partition(CRASH)  # such as a progress bar
    return [*lines[:at], *filter(None, [unfinished]), *frames, CRASH + reason, *later]


def _crashed_frames(dump: list[str]) -> list[str]:
    """Return the innermost frames of the thread that has crashed, after the last one of the user's own code."""
    of_thread = list(dropwhile(lambda line: not line.startswith(("Current thread 0x", "Stack (")), dump))
    frames = without_ours(takewhile(lambda line: line.startswith("  "), of_thread[1:]))
    return list(reversed(innermost(frames)))


def crash_stack(text: str) -> list[str]:
    """Return the frames and the reason of a crash in a result of `last_output`. Empty: it has none."""
    before, found, reason = text.rpartition(CRASH)
    lines = (f"  {line.strip()}" for line in reversed(before.splitlines()))
    frames = list(takewhile(lambda line: line.startswith('  File "'), lines))
    return [*reversed(frames), found + reason.partition("\n")[0]] if frames else []


def shortened(text: str) -> str:
    """Return about TRACEBACK_BYTES_MAX of a text. Stack and message are cut separately, so that the place and the type
    of the exception, which are between them, stay."""
    at = exception_at(text)
    if at is None or len(text.encode("utf-8", "backslashreplace")) <= TRACEBACK_BYTES_MAX:
        return cut(text, TRACEBACK_BYTES_MAX)
    message = cut(text[at:], TRACEBACK_BYTES_MAX // 2)
    stack = cut(text[:at], TRACEBACK_BYTES_MAX - len(message.encode()))
    return with_indented_notes(stack) + message
