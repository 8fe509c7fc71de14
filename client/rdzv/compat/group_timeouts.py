"""Raise the timeout of each process group to that of `rdzvrun --collective-timeout`. rdzv.bare.hooks calls this.

The hooks stand for private functions that all public ones call, because a framework may have imported the public names
before the hooks were added. A timeout that is given to a single call, such as `monitored_barrier`, stays.
"""

from __future__ import annotations

import inspect
import os
from collections.abc import Callable
from datetime import timedelta
from typing import Any

VARIABLE = "RENDEZVOUSD_COLLECTIVE_TIMEOUT"  # in seconds
MONITOR = "TORCH_NCCL_HEARTBEAT_TIMEOUT_SEC"  # up to torch 2.14, a thread ends the process this long after a failure
MONITOR_S = 1800  # enough to write a rescue
OURS = "rdzv"  # the description of a group that is not the script's, and keeps its timeout


def raised(timeout: timedelta) -> timedelta:
    """Return the timeout, or that of the option if it is longer."""
    return max(timeout, timedelta(seconds=float(os.environ.get(VARIABLE, 0))))


def default_timeout(stock: Callable[..., timedelta], *args: Any, **named: Any) -> timedelta:
    """Stand for the function that returns the default of a backend."""
    return raised(stock(*args, **named))


def with_least_timeout(stock: Callable[..., Any], *args: Any, **named: Any) -> Any:
    """Stand for a function with the argument `timeout`, and raise that of its argument `store` too.

    NCCL connects in a group's first collective, and waits in the store for rank 0 until then.
    """
    call = inspect.signature(stock).bind(*args, **named)
    given = call.arguments.get("kwargs", call.arguments)
    if isinstance(given.get("timeout"), timedelta) and given.get("group_desc") != OURS:
        given["timeout"] = raised(given["timeout"])
        if (store := given.get("store")) is not None:
            store.set_timeout(raised(store.timeout))
    return stock(*call.args, **call.kwargs)
