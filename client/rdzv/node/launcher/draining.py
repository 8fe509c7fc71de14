"""Ask the workers for an agreed stop, and notice when this node is to be drained.

See rdzv.node.agent.membership.drains.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from typing import TypeAlias

from rdzv.compat.swallowed import suppress
from rdzv.net.run_blocking import run_blocking
from rdzv.node import messages
from rdzv.node.agent import facts, model, orders
from rdzv.node.launcher.notices import notice
from rdzv.node.launcher.watch.pages import Pages
from rdzv.page.layout import Word
from rendezvousd.common.backports import assert_never

StopOrder: TypeAlias = orders.PrepareStop | orders.StopAt | orders.CheckStop | orders.OpenGate

LOOK_S = 1.0  # between two looks at --drain-file


async def execute(
    order: StopOrder, pages: Pages, seat: model.Assignment, *, has_rescue: bool = False
) -> facts.StopPromised | facts.StopMissed | facts.StopSaved | None:
    """Execute an order for the workers of this seat, and return what they answer. None: nothing."""
    match order:
        case orders.PrepareStop():
            call, silent = await pages.promise()
            refusal = "" if silent is None else messages.unasked(seat.first_rank + silent, has_rescue=has_rescue)
            return facts.StopPromised(round_uid=seat.round_uid, call=call, refusal=refusal)
        case orders.StopAt():
            pages.stop_at(order.call)
            return facts.StopSaved(seat.round_uid) if await pages.wants_sigterm() else None
        case orders.CheckStop():
            missed = facts.StopMissed(seat.round_uid, has_handlers=pages.any_has(Word.HAS_HANDLER))
            return None if pages.has_stopped() else missed
        case orders.OpenGate():
            pages.open_gate()
            return None
        case _:
            assert_never(order)


async def asked_for(path: str | None, provider: str, warn: Callable[[str], None]) -> str:
    """Return the reason when this node is to be drained: there is a file at `path`, or the cloud provider says so (see
    rdzv.node.launcher.notices). Empty: neither is watched."""
    watching = [asyncio.create_task(_file_appears(path))] if path is not None else []
    if provider:
        watching.append(asyncio.create_task(notice(provider, warn=warn)))
    if not watching:
        return ""
    try:
        done, _ = await asyncio.wait(watching, return_when=asyncio.FIRST_COMPLETED)
        return done.pop().result()
    finally:
        for task in watching:
            task.cancel()


async def _file_appears(path: str) -> str:
    """Return when there is a file. Agents of cloud providers write one before they take a host away."""
    while not (reason := await file_reason(path)):  # noqa: ASYNC110  # network file systems send no events
        await asyncio.sleep(LOOK_S)
    return reason


async def file_reason(path: str) -> str:
    """Return the reason for a drain if the file exists now, and otherwise an empty text."""
    with suppress(TimeoutError):  # the file system may hang
        if await run_blocking(lambda: os.path.exists(path), within_s=LOOK_S):
            return f"{path} exists"
    return ""
