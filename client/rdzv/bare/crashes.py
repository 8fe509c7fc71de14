"""Let a worker print the Python stack of the thread that crashes.

PYTHONFAULTHANDLER would print all threads, and `signal.getsignal` would return None for the signals of a crash, which a
script cannot restore.
"""

from __future__ import annotations

import faulthandler
import os

VARIABLE = "PYTHONFAULTHANDLER"  # a user who sets it, also to nothing, gets what Python does


def print_stacks() -> None:
    """Call this before any library is imported, so that the handlers of libraries come first."""
    if VARIABLE not in os.environ and not faulthandler.is_enabled():
        faulthandler.enable(2, all_threads=False)
