"""Merge the output of several workers into prefixed console lines. Pure.

A line is shown when it is complete, in one piece, with its bytes unchanged. Two kinds of lines are shown while they
grow: a progress bar, which rewrites itself with carriage returns, and on a terminal any line, because it may be a
prompt.
"""

from __future__ import annotations

# A longer line is shown in pieces of about this size, each as its own line, to limit memory.
LINE_MAX = 4 << 20


class LinePrefixer:
    """One stream, cut into lines. The returned pieces are to be shown unchanged, in order."""

    def __init__(self, prefix: bytes, *, on_terminal: bool = False, is_exact: bool = False) -> None:
        """`on_terminal`: the worker writes to a terminal, so it does not end its writes within a line by chance.
        `is_exact`: no newline is added to a last line."""
        self._last_end = b"" if is_exact else b"\n"
        self.prefix = prefix
        self._on_terminal = on_terminal
        self._rest: list[bytes] = []  # the pieces of an incomplete line, without a newline
        self._size = 0
        self._begun = False  # the beginning of that line was already shown

    def feed(self, chunk: bytes) -> bytes:
        """Return the lines that `chunk` completes."""
        cut = chunk.rfind(b"\n") + 1
        if not cut:
            if chunk:
                self._rest.append(chunk)
            self._size += len(chunk)
            return self.end() if self._size > LINE_MAX else b""
        whole = b"".join((*self._rest, chunk[: cut - 1]))
        rest = chunk[cut:]
        self._rest, self._size = [rest] if rest else [], len(rest)
        first = b""
        if self._begun:
            line, more, whole = whole.partition(b"\n")
            first, self._begun = self._rewritten(line) + b"\n", False
            if not more:
                return first
        return first + self.prefix + whole.replace(b"\n", b"\n" + self.prefix) + b"\n"

    @property
    def grows(self) -> bool:
        """Return whether `live` has something to show."""
        return bool(self._rest) if self._on_terminal else any(b"\r" in part for part in self._rest)

    def live(self) -> bytes:
        """Return the current state of a line that is shown while it grows."""
        if not self.grows:
            return b""
        rest = self._rewritten(b"".join(self._rest))
        begun, self._rest, self._size, self._begun = self._begun, [], 0, True
        return rest if begun else self.prefix + rest

    def end(self) -> bytes:
        """Return the last line if only its newline is missing."""
        if not self._rest and not self._begun:
            return b""
        rest = b"".join(self._rest)
        line = self._rewritten(rest) if self._begun else self.prefix + rest
        self._rest, self._size, self._begun = [], 0, False
        return line + self._last_end

    def _rewritten(self, line: bytes) -> bytes:
        # The cursor returns to the first column, where the prefix is.
        return line.replace(b"\r", b"\r" + self.prefix)
