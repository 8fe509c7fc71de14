"""Take the place of torch's watchdog for NCCL, which would end the worker that writes a rescue.

torch still detects a collective that has failed or timed out. A thread reports that to the launcher, which stops the
worker after the rescue. Nothing is aborted while the script runs, so it never goes on with an incomplete result.
"""

from __future__ import annotations

import atexit
import functools
import os
import threading
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from rdzv.compat import native
from rdzv.compat.group_timeouts import MONITOR, MONITOR_S
from rdzv.rescue.worker import launcher_link, messages
from rdzv.state import nccl

POLL_S = 0.5
POLLS = 6  # with a failure, until it is reported: a script may be aborting a group that it no longer needs

_timeouts_s = [0.0]  # of the groups


def make_group(stock: Callable[..., Any], *args: Any, **named: Any) -> Any:
    """Stands for the function of torch that makes a process group, and reads the variables; see rdzv.bare.hooks."""
    backend = str(args[3] if len(args) > 3 else named.get("backend")).lower()
    has_nccl = ("nccl" in backend or backend == "undefined") and dist.is_nccl_available() and torch.cuda.device_count()
    if not has_nccl or not launcher_link.is_open():
        return stock(*args, **named)
    if not hasattr(dist.ProcessGroupNCCL, "get_error"):
        _warn("torch is older than 2.7")
        return stock(*args, **named)
    if torch.__version__ < "2.15":
        for name in sorted({MONITOR, "TORCH_NCCL_DESYNC_DEBUG"} & os.environ.keys()):
            if name != MONITOR or _monitor_s() < MONITOR_S:
                _warn(f"{name} is {os.environ[name]}")
    _timeouts_s.append((named.get("timeout") or timedelta()).total_seconds())
    _start()
    put_back = nccl.keep_alive({MONITOR: str(MONITOR_S)})
    try:
        return stock(*args, **named)
    finally:
        put_back()


def _monitor_s() -> int:
    return int(given) if (given := os.environ.get(MONITOR, "")).isdecimal() else MONITOR_S


@functools.cache
def _warn(why: str) -> None:
    if os.environ.get("RANK", "0") == "0":
        launcher_link.log.warning("rdzv: %s, so torch may end a worker before it has written its rescue", why)


@functools.cache
def _start() -> None:
    def tag(storage: torch.UntypedStorage) -> None:
        if storage.device.type == "cuda":  # torch.save would wait for a collective while it holds the GIL
            torch.cuda.current_stream(storage.device).synchronize()

    torch.serialization.register_package(-2, tag, lambda *_: None)
    is_ending = threading.Event()
    thread = threading.Thread(target=_watch, args=(is_ending,), name="rdzv-watchdog", daemon=True)
    thread.start()
    atexit.register(thread.join)  # a thread that returns from torch while Python exits aborts the process
    atexit.register(is_ending.set)


def _watch(is_ending: threading.Event) -> None:
    """Report the first failure. A blocked call may hold the GIL, so a timer of the kernel ends the process if this
    thread does not run for longer than a collective may take."""
    timer, failed = native.AbortTimer(), 0
    more_s = _monitor_s()
    while not is_ending.wait(POLL_S):
        timer.start(int(max(_timeouts_s)) + more_s)
        failed = failed + 1 if (text := nccl.any_failure()) else 0
        if failed == POLLS:
            launcher_link.send(messages.Victim(text))
    timer.close()
