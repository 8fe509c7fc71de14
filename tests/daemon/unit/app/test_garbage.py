from __future__ import annotations

import asyncio
import gc
import weakref

import pytest

from rendezvousd.app import garbage

pytestmark = pytest.mark.smoke


class Call:
    """Refers to itself, as a call does that gRPC has refused."""

    def __init__(self) -> None:
        self.itself = self


def test_survivors_are_excluded_only_if_there_is_little_garbage() -> None:
    thresholds = gc.get_threshold()

    async def story() -> None:
        keeper = asyncio.create_task(garbage.keep_collector_away(streams := [None] * 4))
        await asyncio.sleep(0)
        in_progress, frozen = Call(), gc.get_freeze_count()
        call = weakref.ref(in_progress)
        for _ in range(2 * garbage.THRESHOLDS[0]):
            Call()
        del in_progress
        gc.collect(1)
        assert call() is None
        kept = [[] for _ in range(2 * garbage.THRESHOLDS[0])]
        assert gc.get_freeze_count() > frozen + len(kept) // 3
        assert gc.get_threshold()[0] == garbage.THRESHOLDS[0] + 4 * garbage.A_STREAM
        streams += [None] * 1000
        call = weakref.ref(Call())
        gc.collect(0)
        assert call() is not None, "no collection looks at the objects of many new streams"
        keeper.cancel()

    try:
        asyncio.run(story())
    finally:
        gc.set_threshold(*thresholds)
        gc.unfreeze()
