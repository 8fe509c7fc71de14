"""What a terminal shows after a program has written to it."""

from __future__ import annotations

import os
import re
import threading

_TOKENS = re.compile(r"\x1b\[([0-9;]*)([A-Za-z])|\r|\n|[^\x1b\r\n]+")


def shown(data: bytes, columns: int = 80) -> list[str]:
    """Return the lines on a terminal of this width, without colours and trailing spaces. Raises ValueError for a
    control sequence that is not known here. `data` may end in the middle of one."""
    rows, row, column = [""], 0, 0
    for token in _TOKENS.finditer(data.decode(errors="replace")):
        text = token[0]
        if text == "\r":
            column = 0
        elif text == "\n":
            row, column = row + 1, 0
        elif token[2] == "K" and token[1] in ("", "0", "2"):
            rows[row] = "" if token[1] == "2" else rows[row][:column]
        elif token[2] == "A":
            row = max(0, row - int(token[1] or 1))
        elif token[2] not in (None, "m"):
            raise ValueError(f"unknown control sequence {text!r}")
        elif token[2] is None:
            for character in text:
                if column == columns:
                    row, column = row + 1, 0
                    rows += [""] * (row + 1 - len(rows))
                rows[row] = rows[row][:column].ljust(column) + character + rows[row][column + 1 :]
                column += 1
        rows += [""] * (row + 1 - len(rows))
    return [line.rstrip() for line in rows if line.strip()]


class Screen:
    """Reads the other end of a terminal in a thread, until no process has it open."""

    def __init__(self, fd: int, columns: int = 80) -> None:
        self._fd, self._columns, self._data = fd, columns, b""
        self._thread = threading.Thread(target=self._read, daemon=True)
        self._thread.start()

    @property
    def lines(self) -> list[str]:
        return shown(self._data, self._columns)

    def end(self) -> list[str]:
        """Return the lines after the last program has ended."""
        self._thread.join()
        return self.lines

    def _read(self) -> None:
        try:
            while chunk := os.read(self._fd, 4096):
                self._data += chunk
        except OSError:  # the usual end of a terminal
            os.close(self._fd)
