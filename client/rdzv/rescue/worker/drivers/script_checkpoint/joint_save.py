"""Let all ranks write one checkpoint before they leave in a drain, although any of them may fail.

A rank that fails skips the remaining collectives of the save, and the others wait in them. So the outcome goes through
the store, and a thread ends the workers if they do not all return. Their slots have the step.
"""

from __future__ import annotations

import os
import sys
import threading
import time
from collections.abc import Callable

from rdzv.compat import torch_private
from rdzv.compat.swallowed import suppress
from rdzv.state import exchange
from rdzv.state.errors import reason

RETURN_S = 10.0  # after a failure, for the other ranks
POLL_S = 0.1
_RETURNED, _PROBLEM = "rdzv/rescue/save/returned", "rdzv/rescue/save/problem"


def succeeds(save: Callable[[], None], on_problem: Callable[[str], None]) -> bool:
    """Return whether `save` has succeeded on all ranks. They call this once in a round, and after False make no
    collective."""
    store, size, outcome = torch_private.default_store(), exchange.size(), threading.Event()

    def follow() -> None:
        ends_at = None
        while ends_at is None or time.monotonic() < ends_at:
            have_returned = store.add(_RETURNED, 0) == size
            if ends_at is None and store.check([_PROBLEM]):
                on_problem(store.get(_PROBLEM).decode())
                ends_at = time.monotonic() + RETURN_S
            if have_returned:
                return outcome.set() if ends_at is None else None
            time.sleep(POLL_S)
        with suppress(OSError, ValueError):
            sys.stdout.flush()
        os._exit(0)

    (thread := threading.Thread(target=follow, name="rdzv-joint-save", daemon=True)).start()
    try:
        save()
    except Exception as error:  # noqa: BLE001  it runs code of the script, and torch raises RuntimeError for a full disk
        store.compare_set(_PROBLEM, "", f"{reason(error)} (rank {exchange.rank()})".encode(errors="replace").decode())
    store.add(_RETURNED, 1)
    thread.join()
    return outcome.is_set()
