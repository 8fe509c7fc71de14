from __future__ import annotations

import asyncio
import gc
import weakref

import pytest

from rendezvousd import aio
from rendezvousd.app import garbage


class Call:
    """Refers to itself, as a call does that gRPC has refused."""

    def __init__(self) -> None:
        self.itself = self


def test_garbage_is_not_kept_until_the_next_full_collection(monkeypatch: pytest.MonkeyPatch) -> None:
    thresholds = gc.get_threshold()

    async def story() -> None:
        keeper = asyncio.create_task(garbage.keep_collector_away())
        await asyncio.sleep(0)
        call = weakref.ref(Call())
        async with aio.timeout(60):
            while call() is not None:  # noqa: ASYNC110 -- no event tells of it
                await asyncio.sleep(0.01)
        keeper.cancel()

    monkeypatch.setattr(garbage, "FREEZE_S", 0.01)
    try:
        asyncio.run(story())
    finally:
        gc.set_threshold(*thresholds)
        gc.unfreeze()
