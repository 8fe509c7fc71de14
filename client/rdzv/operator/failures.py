"""How rdzvctl ends."""

from __future__ import annotations

import enum

from rdzv.operator.safe_text import paragraph


class ExitCode(enum.IntEnum):
    """The exit codes, as in docs/reference/rdzvctl.md."""

    DONE = 0
    FAILED = 1
    USAGE = 2
    NOT_FOUND = 3
    TIMED_OUT = 4
    UNREACHABLE = 5


class CtlError(Exception):
    """A command cannot be completed. The text is for users, and names a remedy."""

    def __init__(self, code: ExitCode, text: str) -> None:
        super().__init__(text)
        self.code, self.text = code, paragraph(text)


class Denied(CtlError):
    """The token is missing, or is not for this call."""

    def __init__(self, text: str) -> None:
        super().__init__(ExitCode.FAILED, text)


class TooOld(CtlError):
    """The daemon does not have this call."""

    def __init__(self, text: str) -> None:
        super().__init__(ExitCode.FAILED, text)
