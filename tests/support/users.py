"""Other users of this host, for tests that run as root."""

from __future__ import annotations

import os

MISSING = "" if os.geteuid() == 0 else "other users need root"


def as_user(uid: int) -> tuple[str, ...]:
    """Return a command that runs its arguments as this user, who can still use the files of the test."""
    may = "+dac_override"
    return "setpriv", f"--reuid={uid}", f"--inh-caps={may}", f"--ambient-caps={may}"
