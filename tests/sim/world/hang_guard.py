"""A launcher's watch over workers that may hang."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from rdzv.node.agent import facts, model, orders
from rdzv.node.cli.options import Options
from rendezvousd.common.model import WorkerEvidence, WorkerGroupPhase
from tests.sim.world.nodes import current_node

WATCH_S = 0.5  # after which a hang is noticed
EVIDENCE_S = (0.1, 1.5)


class HangGuard:
    """Simulates hang_guard.HangGuard. Its workers never report progress to it: it knows which one hangs."""

    def __init__(
        self,
        options: Options,
        workers: object,
        supervisor: object,
        worker_group: Callable[[], model.WorkerGroup | None],
        apply: Callable[[facts.Fact], None],
        warn: object,
    ) -> None:
        self._node = current_node()
        self._is_on = options.hang_limits.exist
        self._worker_group, self._apply = worker_group, apply
        self._suspected = ""  # the round

    async def watch(self) -> None:
        while self._is_on:
            await asyncio.sleep(WATCH_S)
            group = self._worker_group()
            if group is None or group.phase is not WorkerGroupPhase.RUNNING:
                continue
            if self._node.training.hangs(group.round_uid) and self._suspected != group.round_uid:
                self._suspected = group.round_uid
                self._apply(facts.HangSuspected(round_uid=group.round_uid, suspected=True))

    async def after_timeout(self, desired_state: Any, survivors: frozenset[int]) -> None:
        """Do nothing, because no simulated collective times out."""

    async def reply(self, order: orders.CollectEvidence) -> None:
        await asyncio.sleep(self._node.chance.uniform(*EVIDENCE_S))
        workers = tuple(
            WorkerEvidence(
                rank=it.rank,
                local_rank=it.local_rank,
                idle_s=WATCH_S,
                limit_s=WATCH_S,
                process_state="T" if it is self._node.training.hangs(order.round_uid) else "S",
            )
            for it in self._node.living()
            if it.round_uid == order.round_uid
        )
        self._apply(facts.EvidenceCollected(round_uid=order.round_uid, check=order.check, workers=workers))


def patches() -> list[tuple[Any, str, Any]]:
    """Return the replacements for functions that use the machine: (where, name, what)."""
    from rdzv.node.launcher import launcher

    return [(launcher, "HangGuard", HangGuard)]
