"""Lets the streams of a large job begin together.

gRPC accepts one call in each iteration of the event loop. If each stream began at once, the process would alternate
between gRPC's code and ours, and gRPC's thread would wake the loop for each first message.
"""

from __future__ import annotations

import asyncio

BATCH_S = 0.05  # a large job folds its reports no more often


class Batches:
    """Belongs to one event loop."""

    def __init__(self) -> None:
        self._due: asyncio.Event | None = None

    async def wait(self) -> None:
        """Return together with all other callers, after BATCH_S at most."""
        if self._due is None:
            self._due = asyncio.Event()
            asyncio.get_running_loop().call_later(BATCH_S, self._release, self._due)
        await self._due.wait()

    def _release(self, due: asyncio.Event) -> None:
        self._due = None
        due.set()
