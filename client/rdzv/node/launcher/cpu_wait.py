"""How long this launcher has waited for a CPU. With too little CPU time it answers late, and its node looks lost."""

from __future__ import annotations

import asyncio
from collections import deque

from msgspec.structs import replace

from rdzv.compat.swallowed import log_swallowed
from rdzv.node import messages
from rdzv.node.agent.orders import LogLine

SCHEDSTAT = "/proc/self/schedstat"  # nanoseconds on a CPU, nanoseconds of waiting for one, and a count
LOOK_S, LOOKS_MAX = 5.0, 7
LONG_S = 3.0  # a busy host delays a healthy launcher by less than a second in this time


class CpuWait:
    """Remembers the waits of the last half minute."""

    def __init__(self, schedstat: str = SCHEDSTAT) -> None:
        self._schedstat = schedstat
        self._totals: deque[float] = deque(maxlen=LOOKS_MAX)

    async def watch(self) -> None:
        """Look again and again, until cancelled."""
        while True:
            self.look()
            await asyncio.sleep(LOOK_S)

    def look(self) -> None:
        self._totals.append(self._total_s())

    def explained(self, line: LogLine, node_uid: str) -> LogLine:
        """Return the line, with the reason if it reports the loss of this node and there was too little CPU time."""
        cause = line.cause
        if cause is None or cause.kind != "NODE_LOST" or cause.node_uid != node_uid or not self._totals:
            return line
        waited_s = self._total_s() - self._totals[0]
        return replace(line, text=messages.no_cpu(line.text, waited_s)) if waited_s >= LONG_S else line

    def _total_s(self) -> float:
        try:
            with open(self._schedstat, encoding="ascii") as file:
                return int(file.read().split()[1]) / 1e9
        except (OSError, ValueError, IndexError):  # the kernel may not count this
            log_swallowed()
            return 0.0
