"""The exit codes that the launcher chooses itself. docs/rdzvrun.md has the full table.

`rendezvousd.core.exit_codes` has the codes that a daemon sends; the numbers are the same.
"""

from __future__ import annotations

from typing import Literal

USAGE = 2
RUN_AGAIN = 91  # infrastructure failed: the same command may succeed the next time
DRAINED = 93  # the host of this node is taken away


def in_style(code: int, style: Literal["rdzvrun", "torchrun"]) -> int:
    """Return the exit code in the style of `--exit-codes`. torchrun's codes are 0, 1 and, for usage, 2."""
    if style == "torchrun" and code not in (0, USAGE):
        return 1
    return code
