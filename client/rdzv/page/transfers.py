"""Read single numbers from a GPU without waiting for it.

A wait in a hook slows the script, and is a deadlock if a queued kernel waits for something that the script does next.
"""

from __future__ import annotations

import contextlib
import sys
import threading
from collections import deque
from collections.abc import Callable
from typing import Any, NamedTuple


class Transfer(NamedTuple):
    copy: Any  # a tensor on the host
    event: Any  # follows the copy in its stream
    on_arrival: Callable[[int], None]


class Transfers:
    """The numbers that are on their way, in the order of their requests. No method may be called during a capture."""

    def __init__(self) -> None:
        self.pending = deque[Transfer]()
        self._thread = 0

    def request(self, number: Any, on_arrival: Callable[[int], None]) -> None:
        """Pass a number, or the one value of a tensor, to `on_arrival`. That is at once, unless it is on a GPU."""
        if not getattr(number, "is_cuda", False):
            on_arrival(int(number))
            return
        self._thread = threading.get_ident()
        copy = number.to("cpu", non_blocking=True)
        event = sys.modules["torch.cuda"].current_stream(number.device).record_event()
        self.pending.append(Transfer(copy, event, on_arrival))

    def poll(self) -> None:
        """Deliver the numbers that have arrived."""
        with contextlib.suppress(RuntimeError):  # the script will meet an error of its GPU by itself
            while self.pending and self.pending[0].event.query():
                arrived = self.pending.popleft()
                arrived.on_arrival(int(arrived.copy))

    def finish(self) -> None:
        """Wait for all numbers, but only in the thread that has requested them. Another one could break its capture."""
        if self.pending and self._thread == threading.get_ident() and not is_captured():
            with contextlib.suppress(RuntimeError):
                self.pending[-1].event.synchronize()
            self.poll()


def uses_cuda() -> bool:
    """Return whether this process has initialised CUDA."""
    cuda = sys.modules.get("torch.cuda")
    return cuda is not None and bool(cuda.is_initialized())


def is_captured() -> bool:
    """Return whether the calling thread captures a CUDA graph."""
    return uses_cuda() and bool(sys.modules["torch.cuda"].is_current_stream_capturing())
