"""When Python looks for garbage in the daemon: rarely, and at most once at objects that live long."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import Sized

# Garbage collections are rare and cheap, because the objects of a stream live for hours. With the default thresholds,
# measurements showed that the cost of a node grows with the number of nodes.
THRESHOLDS = (50_000, 20, 100)
A_STREAM = 25  # further new objects before a collection; a message to all nodes needs them for a moment
OF_NEW_STREAM = 200  # objects at most; a new stream has about 140
LITTLE = 0.1  # of the new objects; gRPC leaves a few in a cycle for each stream
FULL_S = 600.0  # interval of full collections, which find cycles among the excluded objects


async def keep_collector_away(streams: Sized) -> None:
    """Keep garbage collection away from the code that nodes wait for, until cancelled."""

    known = 0  # streams at the last collection

    def collects(phase: str, info: dict[str, int]) -> None:
        nonlocal known
        new_objects = gc.get_threshold()[0]
        if phase == "start":
            if (len(streams) - known) * OF_NEW_STREAM >= new_objects:
                gc.freeze()  # new streams account for the objects
            return
        # With much garbage, the survivors may be calls that gRPC is about to refuse. Each would leave some KB until the
        # next full collection.
        if info["collected"] < LITTLE * new_objects:
            gc.freeze()
        known = len(streams)
        gc.set_threshold(THRESHOLDS[0] + A_STREAM * known)

    gc.set_threshold(*THRESHOLDS)
    gc.freeze()
    gc.callbacks.append(collects)
    try:
        while True:
            await asyncio.sleep(FULL_S)
            gc.unfreeze()
            gc.collect()
            gc.freeze()
    finally:
        gc.callbacks.remove(collects)
