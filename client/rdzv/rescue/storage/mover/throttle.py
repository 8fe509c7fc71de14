"""How fast a mover sends to its partner. Pure.

It sends short bursts at full speed, and pauses between them. The bursts also measure the link, because a virtual
interface reports no speed or a wrong one. They cannot measure a fast link. There the workers protect the training: they
rest between transfers that slow their steps down.
"""

from __future__ import annotations

import math
from collections import deque

from rdzv.rescue.storage.mover_calls import CHUNK_BYTES

LINK_SHARE = 0.05
CORE_SHARE = 0.25  # for sending; receiving takes about as much
STREAM_BYTES_A_S = 250e6  # a faster connection may be limited by its cores or its cloud, and not by the link
STREAM_SHARE = 1 / 3  # of such a connection, if the speed of its link is unknown
BURST_S = 0.05  # a burst has the bytes of this time
BURST_BYTES_MAX = 8 * CHUNK_BYTES
MEASURED_BURSTS = 64


class Throttle:
    def __init__(self, bandwidth: float | None, reported: float | None) -> None:
        """Both are in bytes a second. `bandwidth`: the user's rate; None: auto. `reported`: the speed of the interface;
        None: unknown; infinite: the partner is on this host."""
        self._bandwidth = bandwidth
        self._reported = reported
        self._speeds: deque[float] = deque(maxlen=MEASURED_BURSTS)

    @property
    def rate(self) -> float:
        if self._bandwidth is not None:
            return self._bandwidth
        measured = max(self._speeds, default=STREAM_BYTES_A_S)
        if measured < STREAM_BYTES_A_S and self._reported != math.inf:
            return LINK_SHARE * min(measured, self._reported or math.inf)
        if self._reported is None:
            return STREAM_SHARE * measured
        return LINK_SHARE * self._reported

    @property
    def burst_bytes(self) -> float:
        return min(max(CHUNK_BYTES, self.rate * BURST_S), BURST_BYTES_MAX)

    def pause_s(self, size: int, took_s: float, cpu_s: float) -> float:
        """Return the pause after a burst that the partner has acknowledged."""
        if size >= CHUNK_BYTES:  # a shorter one measures only the delay
            self._speeds.append(size / max(took_s, 1e-6))
        for_cores_s = cpu_s / CORE_SHARE if self._bandwidth is None else 0.0
        return max(size / self.rate, for_cores_s, took_s) - took_s
