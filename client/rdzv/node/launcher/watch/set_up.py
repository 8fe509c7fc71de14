"""Apply the limits of hangs to workers that are started without a round (`--late-seats`)."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from rdzv.node import messages
from rdzv.node.agent import facts
from rdzv.node.agent.diagnosis.hang_limits import TICK_S, HangLimits, ProgressWatch
from rdzv.node.agent.model import LoopPhase
from rdzv.node.agent.state import Agent
from rdzv.node.launcher.watch.pages import Pages


async def watch_set_up(
    uid: str, limits: HangLimits, pages: Pages, agent: Callable[[], Agent], apply: Callable[[facts.Fact], None]
) -> None:
    """Return when the workers of this set-up have reached their loop or ended, or one has exceeded its limit. No other
    node can be the cause, so the daemon need not ask for evidence."""
    progress, now = ProgressWatch(limits), asyncio.get_running_loop().time
    while (
        limits.exist
        and agent().inprocess.set_up.uid == uid
        and LoopPhase.STARTS in (loops := agent().inprocess.loops).values()
    ):
        readings = {rank: it.reading() for rank, it in pages.of_workers.items() if loops.get(rank) is LoopPhase.STARTS}
        for rank, idle in progress.update(readings, now()).items():
            if idle.is_overdue:
                apply(facts.SpawnFailed(round_uid=uid, local_rank=rank, text=messages.set_up_hangs(rank, idle.idle_s)))
                return
        await asyncio.sleep(TICK_S)
