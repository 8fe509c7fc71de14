"""Let several workers draw progress bars on one terminal, without overwriting each other's lines. Pure.

A bar moves the cursor relative to where it has left it. So its bytes pass unchanged, apart from a prefix before each
text that begins in the first column. Only a move up is shortened, if it would reach a line of another source.
"""

from __future__ import annotations

import re

_MOVE = rb"\x1b\[[0-?]*[A-Za-ln-z]"  # each control sequence but colours
_TOKEN = re.compile(rb"(\r|\n|%s)" % _MOVE)
_VERTICAL = re.compile(rb"\x1b\[(\d{0,6})([ABEF])")
_REDRAWS = re.compile(rb"\r(?!\n)|%s" % _MOVE)
_BEGUN = re.compile(rb"\x1b(?:\[[0-?]*)?\Z")
_UP = re.compile(rb"\x1b\[\d*[AF]")
_OF_NO_WIDTH = re.compile(rb"(?:\x1b\[[0-9;]*m)*")
_ENDS_TEXT = re.compile(rb"(?:^|\n)[^\r\n]+\r?\n|\r(?: +\r)+[^\r\n]+\n")  # also after a bar was wiped for it


def redraws(data: bytes) -> bool:
    """Return whether this output moves the cursor, as a progress bar does."""
    return _REDRAWS.search(data) is not None


def ends_in_sequence(data: bytes) -> bool:
    """Return whether the rest of a control sequence is still to come."""
    return _BEGUN.search(data) is not None


class Canvas:
    """Follows the cursor through all output of a terminal. Rows count from the first one, without wrapped lines."""

    def __init__(self) -> None:
        self._row = 0
        self._author: object = None  # of the text before the cursor; None: it is in the first column
        self._is_bar = False  # that text will be drawn again
        self._last_printer: object = None  # the source of the last whole line
        self._floor = 0  # the row below that line
        self._floor_of_printer = 0  # the row below the last line of any other source

    @property
    def is_in_line(self) -> bool:
        """Whether the cursor is behind the text of an unfinished line."""
        return self._author is not None

    def note_lines(self, data: bytes) -> None:
        """Record lines that are written as they are, such as those of the launcher."""
        self._row += data.count(b"\n")
        self._author = None
        self._is_bar = False
        self._protect(None)

    def draw(self, data: bytes, source: object, prefix: bytes) -> bytes:
        """Return what to write for this piece of a worker's output."""
        drawn = []
        moves_up = _UP.search(data) is not None
        has_lines = _ENDS_TEXT.search(data) is not None and not moves_up
        if self._author not in (None, source) and not self._is_bar:
            drawn.append(self._end_line())
        for number, token in enumerate(_TOKEN.split(data)):
            if number % 2:
                drawn.append(self._move(token, source))
            elif token:
                drawn.append(self._text(token, source, prefix))
            if token == b"\n" and has_lines:
                self._protect(source)
        if moves_up and self._author is source:
            self._is_bar = True  # rich begins the last of several rows with only a newline
        return b"".join(drawn)

    def _text(self, text: bytes, source: object, prefix: bytes) -> bytes:
        if self._author is source or _OF_NO_WIDTH.fullmatch(text):
            return text
        lead = b"" if self._author is None else self._end_line()
        self._author = source
        wipes_bar = self._is_bar and text.isspace()
        return lead + (b" " * len(prefix) if wipes_bar else prefix) + text

    def _end_line(self) -> bytes:
        """Leave the unfinished line of another source. The next row may have an inner bar."""
        self._row += 1
        if not self._is_bar:
            self._protect(self._author)
        self._author = None
        self._is_bar = False
        return b"\n\x1b[K"

    def _move(self, token: bytes, source: object) -> bytes:
        self._is_bar = token != b"\n"
        if token == b"\n":
            self._row += 1
        if token in (b"\r", b"\n", b"\x1b[G", b"\x1b[1G") or token.endswith((b"E", b"F")):
            self._author = None
        vertical = _VERTICAL.fullmatch(token)
        if vertical is None:
            return token
        rows = int(vertical[1] or 1) or 1
        if vertical[2] in b"BE":
            self._row += rows
            return token
        floor = self._floor_of_printer if source is self._last_printer else self._floor
        rows = min(rows, max(0, self._row - floor))
        self._row -= rows
        if source is self._last_printer:
            self._floor = min(self._floor, self._row)
        if rows:
            return b"\x1b[%d%s" % (rows, vertical[2])
        return b"\r" if vertical[2] == b"F" else b""

    def _protect(self, source: object) -> None:
        """Keep all other sources below the line that this one has just ended."""
        if source is not self._last_printer:
            self._floor_of_printer = self._floor
        self._last_printer = source
        self._floor = self._row
