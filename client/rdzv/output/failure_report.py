"""Read a failed worker's error file and stderr, and recognise failures that follow from another one."""

from __future__ import annotations

import json
import os
import re
import stat
from dataclasses import dataclass
from typing import Any

from rdzv.agent.text import cut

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
    timestamp: int  # the worker's clock, seconds since the epoch; 0: none
    is_secondary: bool = False  # by the whole texts, before they were cut


def read_error_file(path: str | os.PathLike[str]) -> ErrorReport | None:
    """Return the report that torch's `@record`, or a similar handler, wrote to TORCHELASTIC_ERROR_FILE. A truncated,
    oversized or foreign file gives what can be read of it. Return None if there is no regular file, or an empty one."""
    try:
        text = _read_ends(path)
    except OSError:
        return None
    if not text.strip():
        return None
    try:
        data = json.loads(text)
    except (ValueError, RecursionError):
        return _salvage(text)
    return _report(data, text)


def no_space(path: str | os.PathLike[str]) -> str:
    """Return that the file system of a log file is full, which may leave no error to read. Empty: it is not."""
    directory = os.path.dirname(path)
    try:
        full = not os.statvfs(directory).f_bavail
    except OSError:
        return ""
    return f"no space is left in {directory}, so output of this worker may be missing" if full else ""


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
    return (head + f"\n[{cut_bytes} bytes cut]\n".encode() + tail).decode("utf-8", "backslashreplace")


def _report(data: Any, text: str) -> ErrorReport:
    """`@record` writes {"message": {"message": ..., "extraInfo": {"py_callstack": ..., "timestamp": "..."}}}. Older
    handlers write {"message": "...", "timestamp": ...}. All other content is shown unchanged."""
    message = data.get("message") if isinstance(data, dict) else None
    if isinstance(message, str):
        return _bounded(message, "", data.get("timestamp"))
    if isinstance(message, dict):
        extra = message.get("extraInfo")
        extra = extra if isinstance(extra, dict) else {}
        stack = extra.get("py_callstack")
        shown = message.get("message")
        return _bounded(
            shown if isinstance(shown, str) else text,
            stack if isinstance(stack, str) else "",
            extra.get("timestamp"),
        )
    return _bounded(text, "", None)


def _salvage(text: str) -> ErrorReport:
    """Return the fields that can be found in a file that is not valid JSON."""
    message = _string_field(text, "message")
    stack = _string_field(text, "py_callstack")
    stamp = re.search(r'"timestamp":\s*"?(\d{1,12})', text)
    if message is None and stack is None:
        return _bounded(text, "", None)
    return _bounded(message or "", stack or "", stamp and stamp[1])


def _string_field(text: str, name: str) -> str | None:
    """Return the value of a JSON string field, up to where it is cut."""
    found = re.search(rf'"{name}":\s*"([^"\\]*(?:\\.[^"\\]*)*)', text, re.DOTALL)
    if found is None:
        return None
    try:
        return str(json.loads(f'"{found[1]}"', strict=False))
    except ValueError:  # cut within an escape sequence: show it unchanged
        return found[1]


def _bounded(message: str, traceback: str, timestamp: object) -> ErrorReport:
    try:
        seconds = int(timestamp)  # type: ignore[call-overload]  # whatever the file holds
    except (TypeError, ValueError, OverflowError):
        seconds = 0
    return ErrorReport(
        message=cut(message.strip(), MESSAGE_BYTES_MAX),
        traceback=shortened(traceback.strip()),
        is_secondary=looks_like_victim(traceback or message),
        timestamp=max(0, seconds),
    )


_LAST_LINES = 30  # of a worker without a report; a traceback at its end is kept whole
_ESCAPE = re.compile(r"\x1b(?:\[[0-?]*[ -/]*[@-~]|\][^\x07\x1b]*(?:\x07|\x1b\\)?|[@-Z\\-_])")
_CONTROL = re.compile(r"[\x00-\x08\x0b-\x1f\x7f]")
_RANK = re.compile(r"\[rank\d+\]: ?")  # torch's prefix for the lines of a traceback
_TRACEBACK = "Traceback (most recent call last)"
_CUT = re.compile(r"\n(\.\.\. \[\d+ bytes cut\] \.\.\.)\n")
_UNINDENTED = re.compile(r"\n(?=\S)")
_CHAINED = ("During handling of the above exception", "The above exception was the direct cause")


def last_words(tail: bytes) -> str:
    """Return `last_output`, bounded like a report's traceback."""
    return shortened(last_output(tail))


def last_output(tail: bytes) -> str:
    """Return the end of a worker's stderr: its last traceback and the lines after it, or else its last lines. It has no
    colours, and progress bars have their last state."""
    text = _ESCAPE.sub("", tail.decode("utf-8", "backslashreplace"))
    lines = [_CONTROL.sub("", line.rstrip("\r").rpartition("\r")[2]) for line in text.strip().split("\n")]
    lines = [line[found.end() :] if (found := _RANK.match(line)) else line for line in lines]
    starts = [i for i, line in enumerate(lines) if _TRACEBACK in line]
    start = max(0, len(lines) - _LAST_LINES)
    if starts:
        start = starts.pop()
        while starts and any(word in line for line in lines[max(0, start - 3) : start] for word in _CHAINED):
            start = starts.pop()
    return "\n".join(line.rstrip() for line in lines[start:]).strip()


def shortened(text: str) -> str:
    """Return about TRACEBACK_BYTES_MAX of a text. Stack and message are cut separately, so that the place and the type
    of the exception, which are between them, stay."""
    at = exception_at(text)
    if at is None or len(text.encode("utf-8", "backslashreplace")) <= TRACEBACK_BYTES_MAX:
        return cut(text, TRACEBACK_BYTES_MAX)
    message = cut(text[at:], TRACEBACK_BYTES_MAX // 2)
    stack = cut(text[:at], TRACEBACK_BYTES_MAX - len(message.encode()))
    return _CUT.sub(r"\n  \1\n  ", stack) + message  # indented, so that the exception is found again


def exception_at(text: str) -> int | None:
    """Return where the line with the type of the last exception begins. None: the text has no traceback."""
    start = text.rfind(_TRACEBACK)
    found = _UNINDENTED.search(text, start) if start >= 0 else None
    return None if found is None else found.end()


def headline(text: str) -> str:
    """Return the one line that describes a failure best: its exception, or else the last line."""
    at = exception_at(text)
    return (text.rstrip().rpartition("\n")[2] if at is None else text[at:].partition("\n")[0]).strip()


# If a worker dies, the others fail too, in a collective or at the store. Their failures are often known first. These
# texts identify such secondary failures, by source. They only order the causes: a secondary failure is chosen last.
_VICTIM = re.compile(
    "|".join(
        (
            # gloo
            r"Connection closed by peer \[",
            r"Application timeout caused pair closure",
            r"Timed out waiting \d+ms for (?:recv|send) operation",
            r"Gloo connectFullMesh failed",
            # NCCL, through ProcessGroupNCCL
            r"remote process exited or there was a network error",
            r"ncclRemoteError",
            r"Connection closed by remote peer",
            r"NCCL communicator (?:was aborted|encountered error)",
            # the watchdog, and its effects on other ranks
            r"Watchdog caught collective operation timeout",
            r"collective operation timeout: WorkNCCL",
            r"Some NCCL operations have failed or timed out",
            r"due to (?:a )?collective timeout or exception",
            r"exception/timeout from (?:local )?rank",
            r"dump signal (?:due to|from)",
            r"ProcessGroupNCCL's watchdog",
            r"HeartbeatMonitor",
            # monitored_barrier
            r"failed to pass monitoredBarrier",
            # TCPStore
            r"Failed to recv, got 0 bytes",
            r"Did the remote server shutdown or crash",
            r"DistNetworkError",
            r"DistStoreError",
        )
    ),
    re.IGNORECASE,
)
# The operating system's texts for the same. A data loader that talks to a server can fail with them too, so they count
# only if the message names torch.distributed or a transport, or if it was raised there. Outer frames show nothing:
# `@record` and FSDP are around the script's own code.
_BROKEN = re.compile(r"Connection (?:closed by peer|reset|refused)|Broken pipe|Socket Timeout", re.IGNORECASE)
_DISTRIBUTED = re.compile(r"gloo|nccl|c10d|ProcessGroup|TCPStore|torch[./]distributed|DistBackendError", re.IGNORECASE)
_SEARCHED_BYTES = 64 << 10  # of a message; a megabyte would take a second
_FRAME = re.compile(r'\s*File "(.*)", line \d+')
_IN_DISTRIBUTED = re.compile(r"torch/(?:distributed/(?!elastic/|checkpoint/filesystem)|nn/parallel/)")


def looks_like_victim(text: str) -> bool:
    """Return whether a worker's message or traceback looks like a collective that broke because another worker
    ended."""
    return any(map(_is_secondary, _ESCAPE.sub("", text).split(_TRACEBACK)))


def _is_secondary(text: str) -> bool:
    """Classify one exception of a chain by its message and its innermost frame."""
    innermost, in_frame, lines = "", False, []
    for line in _RANK.sub("", text).split("\n"):
        if frame := _FRAME.match(line):
            innermost, in_frame = frame[1], True
        elif not (in_frame and line.startswith("    ")):  # otherwise it is source code
            in_frame = False
            lines.append(line)
    message = cut("\n".join(lines), _SEARCHED_BYTES)
    if _VICTIM.search(message):
        return True
    # A warning of NCCL at the exit may follow any error, so both must be in one line.
    broken = [line for line in message.split("\n") if _BROKEN.search(line)]
    return any(_DISTRIBUTED.search(line) or _IN_DISTRIBUTED.search(innermost) for line in broken)
