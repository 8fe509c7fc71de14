"""Hold back the traceback of a worker that fails because another one did, until the first failure is known. Pure.
The traceback of a KeyboardInterrupt is held back too, because each worker prints one after Ctrl-C. So is one that
repeats the error of an outage.

Such a worker prints a long traceback of a broken collective on every node, often before the cause is known. Only this
is held back; all other output passes at once. An incomplete traceback is evaluated when its last line, the exception,
has arrived. This takes no longer than printing several lines.
"""

from __future__ import annotations

import re

from rdzv.api.secondary import ESCAPE, looks_like_victim
from rdzv.node.output.failure_report import last_output
from rendezvousd.common.text import TRACEBACK
from rendezvousd.common.verdicts import error_of

HELD_MAX = 256 << 10  # bytes; longer output is not a traceback, and is shown
UNDECIDED_S = 0.5  # for a traceback to be complete
# for the worker to end after it; if it continues, it has caught the exception, and the traceback is shown
HELD_S = 10.0

_MARKS = (b"Traceback (most recent call last)", b"terminate called after throwing", b"ProcessGroupNCCL.cpp")
_INTERRUPT = re.compile(rb"^(?:\x1b\[[0-9;]*m|\[rank\d+\]: )*KeyboardInterrupt\b", re.MULTILINE)
# Inside a traceback, after the colours and the rank prefix of torch.
_CONTINUED = re.compile(rb"(?:\x1b\[[0-9;]*m|\[rank\d+\]: )*(?:\s|$)")
# The lines that Python, torch and faulthandler print around a traceback.
_AROUND_TRACEBACK = re.compile(
    r"\s*$|\[rank\d+\]:|During handling of the above|The above exception was|Exception (?:raised from|ignored) "
    r'|frame #\d+: |#\d+ \S+ from |  File "|Fatal Python error: |Extension modules: |.*most recent call first'
    r"|terminate called |  what\(\): |.*ProcessGroupNCCL\.cpp|nccl\w+Error: |Last error:$"
)


class Folding:
    """One stream. `feed` and `tick` return output to show. `held` has the output that is still held back at the end."""

    def __init__(self, known_error: int = 0) -> None:
        """`known_error`: that of the last try of an outage, by `error_of`; 0: none."""
        self._known_error = known_error
        self.held = b""
        self.interrupted = False  # the held output is of a KeyboardInterrupt
        self._victim = False  # the held output is of a secondary failure, or of a KeyboardInterrupt
        self._since = 0.0

    @property
    def repeated(self) -> bool:
        """Whether the last traceback that is held has the error of the last try."""
        return bool(self._known_error and self.held) and error_of(last_output(self.held)) == self._known_error

    def feed(self, chunk: bytes, now: float) -> bytes:
        """Return the part of the old and new output to show now."""
        if not self.held and not any(mark in chunk for mark in _MARKS):
            return chunk
        shown, rest = b"", self.held + chunk
        if self._known_error and not self.held:  # only the last of several chained exceptions shows the error
            start = _marked_line(rest)
            shown = rest[:start]
            rest = rest[start:]
        while rest and not self._victim and not self._known_error:
            start = _marked_line(rest)
            shown, rest = shown + rest[:start], rest[start:]
            end = _end_of_block(rest)
            self.interrupted = _INTERRUPT.search(rest, 0, end or len(rest)) is not None
            self._victim = self.interrupted or looks_like_victim(rest[: end or None].decode("utf-8", "replace"))
            if not end:
                break
            if not self._victim:
                shown, rest = shown + rest[:end], rest[end:]
        if rest and not self.held:
            self._since = now
        self.held = rest
        return shown + (self.release() if len(rest) > HELD_MAX else b"")

    def tick(self, now: float) -> bytes:
        """Return output that was held for too long."""
        late = self.held and now >= self._since + (HELD_S if self._is_folded() else UNDECIDED_S)
        return self.release() if late else b""

    def end(self) -> bytes:
        """End the stream: return held output that is not from a secondary failure."""
        return b"" if self._is_folded() else self.release()

    def release(self) -> bytes:
        """Return all held output."""
        held, self.held, self._victim = self.held, b"", False
        return held

    def release_other_lines(self) -> bytes:
        """Return the held lines that belong to no error, such as those of an exit handler. The errors stay held."""
        errors = []
        others = []
        is_in_traceback = False
        for line in self.held.splitlines(keepends=True):
            text = ESCAPE.sub("", line.decode("utf-8", "replace"))
            begins_traceback = TRACEBACK in text
            if begins_traceback or is_in_traceback or _AROUND_TRACEBACK.match(text):
                errors.append(line)
            else:
                others.append(line)
            is_in_traceback = begins_traceback or (is_in_traceback and _CONTINUED.match(line) is not None)
        self.held = b"".join(errors)
        return b"".join(others)

    def _is_folded(self) -> bool:
        if not self._known_error:
            return self._victim
        self.interrupted = _INTERRUPT.search(self.held) is not None
        return self.interrupted or self.repeated or looks_like_victim(self.held.decode("utf-8", "replace"))


def _marked_line(data: bytes) -> int:
    """Return where the first marked line starts; the end if there is none."""
    found = [at for mark in _MARKS if (at := data.find(mark)) >= 0]
    return data.rfind(b"\n", 0, min(found)) + 1 if found else len(data)


def _end_of_block(data: bytes) -> int:
    """Return the end of the traceback or log line at the start of `data`; 0: it is incomplete."""
    at = data.find(b"\n") + 1
    if not at or b"ProcessGroupNCCL.cpp" in data[:at]:
        return at
    while end := data.find(b"\n", at) + 1:
        if not _CONTINUED.match(data[at : end - 1]):
            return end
        at = end
    return 0
