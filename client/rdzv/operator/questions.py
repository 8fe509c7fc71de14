"""Ask before a change."""

from __future__ import annotations

import sys
from argparse import Namespace

from rdzv.operator.failures import CtlError, ExitCode


def confirm(options: Namespace, what: str) -> None:
    """Return if the user wants this. Raises CtlError."""
    if options.yes:
        return
    if not (sys.stdin.isatty() and sys.stderr.isatty()):
        raise CtlError(ExitCode.USAGE, f"this would {what}: add --yes")
    sys.stderr.write(f"{what[0].upper()}{what[1:]}? [y/N] ")
    sys.stderr.flush()
    if sys.stdin.readline().strip().lower() not in ("y", "yes"):
        raise CtlError(ExitCode.FAILED, "nothing was changed")
