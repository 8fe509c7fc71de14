"""Read from the end of a worker's stderr whether it has waited in a collective until NCCL's timeout. Pure.

The lines are those of torch's ProcessGroupNCCL. Each worker whose collective times out prints the first. It notifies
all others, which print the second. So this evidence needs no option and no change of the script.
"""

from __future__ import annotations

import re

from rdzv.agent.model import Collective

_TIMED_OUT = re.compile(r"Watchdog caught collective operation timeout: WorkNCCL\(SeqNum=(\d+), OpType=(\w+)")
_NOTIFIED = re.compile(r"Last enqueued NCCL work: (\d+), last completed NCCL work: (-?\d+)")


def mentions_timeout(text: str) -> bool:
    return bool(_TIMED_OUT.search(text) or _NOTIFIED.search(text))


def pending(text: str) -> tuple[Collective, ...]:
    """Return the collective that the worker has entered and not finished. Empty: there is none."""
    if timed_out := _TIMED_OUT.search(text):
        return (Collective(group="", number=int(timed_out[1]), name=timed_out[2].strip("_").lower(), pending=True),)
    if (counts := _NOTIFIED.search(text)) and int(counts[1]) > int(counts[2]):
        return (Collective(group="", number=int(counts[1]), name="", pending=True),)
    return ()
