"""When Python looks for garbage in the daemon: rarely, and mostly among the newest objects."""

from __future__ import annotations

import asyncio
import gc

# Garbage collections are rare and cheap, because the objects of a stream live for hours. With the default thresholds,
# measurements showed that the cost of a node grows with the number of nodes.
THRESHOLDS = (50_000, 20, 100)
FREEZE_S = 10.0  # interval at which long-lived objects are excluded from collections
FULL_S = 600.0  # interval of full collections, which find cycles among these objects


async def keep_collector_away() -> None:
    """Keep garbage collection away from the code that nodes wait for."""
    gc.set_threshold(*THRESHOLDS)
    gc.freeze()
    loop = asyncio.get_running_loop()
    full_at = loop.time() + FULL_S
    while True:
        await asyncio.sleep(FREEZE_S)
        if loop.time() >= full_at:
            gc.unfreeze()
            gc.collect()
            full_at = loop.time() + FULL_S
        # Garbage that is frozen stays until the next full collection. Each call that gRPC refuses leaves some KB.
        gc.collect(1)
        gc.freeze()
