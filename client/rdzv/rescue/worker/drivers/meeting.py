"""Find out without a collective whether all ranks have come to a place. One of only some would break the training."""

from __future__ import annotations

import time

from rdzv.compat import torch_private
from rdzv.compat.swallowed import suppress
from rdzv.state import exchange

POLL_S = 0.002
STOP_S = 3.0  # for the other ranks, if the script stops by itself. Its own save may be waiting


def all_come(key: str, place: object, *, within_s: float) -> bool:
    """Return whether all ranks come here with the same `place` in time. None: this rank refuses.

    It asks the store of the process group, where the first answer for a key counts for all.
    """
    store = torch_private.default_store()
    until = time.monotonic() + within_s
    if place is not None:
        if store.add(f"{key}/{place}", 1) == exchange.size():
            store.compare_set(key, "", "yes")
        while not store.check([key]) and time.monotonic() < until:
            time.sleep(POLL_S)
    return bool(store.compare_set(key, "", "no") == b"yes")


def all_stop(occasion: str, place: object, size: int) -> bool:
    """Return whether the script stops at the same `place` on all ranks, and still has its group of this `size`."""
    if exchange.size() != size:
        return False
    with suppress(RuntimeError):  # the store's host has gone
        return place is not None if size == 1 else all_come(f"rdzv/rescue/stop/{occasion}", place, within_s=STOP_S)
    return False
