"""Read from the end of a worker's stderr whether it has waited in a collective until a timeout. Pure.

Each worker whose NCCL collective times out prints one line. Up to torch 2.14 the line names the collective, and the
worker notifies all others, which print the counts of their default group, where -1 means none. The backend of later
versions ("nccl2") does neither. gloo and the store raise an exception. So this evidence needs no option and no change
of the script.
"""

from __future__ import annotations

import re

from rendezvousd.common.model import UNNAMED, Collective
from rendezvousd.common.torch_errors import GLOO_TIMEOUT, NCCL2_PEER_FAILED, NCCL2_TIMEOUT, NCCL_TIMEOUT, STORE_TIMEOUT

_TIMED_OUT = re.compile(NCCL_TIMEOUT + r": WorkNCCL\(SeqNum=(\d+), OpType=(\w+)")
_NOTIFIED = re.compile(r"Last enqueued NCCL work: (-?\d+), last completed NCCL work: (-?\d+)")


def of_nccl(text: str) -> bool:
    return bool(_TIMED_OUT.search(text) or _NOTIFIED.search(text)) or of_nccl2(text)


def of_nccl2(text: str) -> bool:
    return bool(re.search(NCCL2_TIMEOUT, text))


def was_raised(text: str) -> bool:
    """Return whether gloo or the store has timed out."""
    return bool(re.search(f"{GLOO_TIMEOUT}|{STORE_TIMEOUT}", text))


def has_timed_out(text: str) -> bool:
    return of_nccl(text) or was_raised(text)


def pending(text: str) -> tuple[Collective, ...]:
    """Return the collective that the worker has entered and not finished. Empty: there is none."""
    if timed_out := _TIMED_OUT.search(text):
        return (Collective(group="", number=int(timed_out[1]), name=timed_out[2].strip("_").lower(), pending=True),)
    if (counts := _NOTIFIED.search(text)) and int(counts[1]) > int(counts[2]):
        return (Collective(group="", number=int(counts[1]), name="", pending=True),)
    if of_nccl2(text) or re.search(NCCL2_PEER_FAILED, text):
        return (UNNAMED,)
    return ()
