"""Copy from a GPU on which the training may wait in a collective for ever.

Another stream is not enough for that. torch hands out its streams from a pool, which has those of NCCL too, and streams
share a few hardware queues: only one with CUDA_DEVICE_MAX_CONNECTIONS=1. So the collectives are aborted first.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

import torch

from rdzv.compat import native, torch_private
from rdzv.state import nccl
from rdzv.state.errors import Refused

GPU_S = 3.0  # for the kernels of the last update
HIGH_PRIORITY = -1


def allow_captures() -> None:
    """Call this in a thread of ours. By default, its calls would fail a CUDA graph that the script captures."""
    if threading.current_thread() is not threading.main_thread():
        native.relax_stream_capture()


class Gpu:
    """The GPU of the thread that makes this object. Without one, all methods do nothing."""

    def __init__(self) -> None:
        self._device = torch.cuda.current_device() if torch.cuda.is_initialized() else None
        self._stream: torch.cuda.Stream | None = None
        self._is_of_main_thread = threading.current_thread() is threading.main_thread()

    def end_training(self, update: torch.cuda.Event | None) -> None:
        """Abort all collectives once the update is complete. The state must be frozen. Raises Refused.

        An aborted collective returns anything, and a script might save that. So the training thread is first made to
        wait before its next line of Python. Only the main thread can be, so another one keeps its collectives.
        """
        if self._device is None or not self._is_of_main_thread:
            return
        self._wait_for(update)
        groups = [it for it in torch_private.all_groups() if torch_private.nccl_collectives(it)]
        if groups and native.stop_main_thread():
            for group in groups:
                nccl.begin_abort(group)

    @contextmanager
    def beside_training(self, update: torch.cuda.Event | None) -> Iterator[None]:
        """Use a stream of high priority once the update is complete. Raises Refused.

        Only copies may run on it: CUDA loads a kernel at its first use, and may wait for all streams then.
        """
        if self._device is None:
            yield
            return
        allow_captures()
        self._wait_for(update)
        if self._stream is None:  # torch caches memory for each stream, and its pool also has those of the script
            self._stream = torch.cuda.Stream(self._device, priority=HIGH_PRIORITY)
        with torch.cuda.device(self._device), torch.cuda.stream(self._stream):
            yield

    def _wait_for(self, update: torch.cuda.Event | None) -> None:
        until = time.monotonic() + GPU_S
        with torch.cuda.device(self._device):
            while update is not None and not update.query():
                if time.monotonic() > until:
                    raise Refused("the GPU has not finished the optimizer's step")
                time.sleep(0.005)
