"""The CPU time of a thread, without its waits for a GPU.

CUDA spins while it waits, so the thread's CPU clock runs. The GPU does the script's work meanwhile, and the budget of
`--rescue` must not count that time.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

import torch


class _Waited(threading.local):
    seconds = 0.0


_waited = _Waited()


def work_time() -> float:
    """Return the CPU seconds that this thread has spent outside of `waiting`."""
    return time.thread_time() - _waited.seconds


@contextmanager
def waiting() -> Iterator[None]:
    """Leave a block that only waits for a GPU out of `work_time`."""
    began = work_time()
    try:
        yield
    finally:
        _waited.seconds = time.thread_time() - began


def wait_for_device(device: torch.device) -> None:
    """Wait for the present stream of a GPU. Call this before a blocking copy, so that only the copy counts as work."""
    if device.type == "cuda":
        stream = torch.cuda.current_stream(device)
        with waiting():
            stream.synchronize()
