"""A launcher's watch over workers that may hang."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from rdzv.node.agent import facts, orders
from rdzv.node.agent.diagnosis.hang_limits import TICK_S
from rdzv.node.agent.model import WorkerGroup
from rdzv.node.launcher.watch import saves
from rdzv.node.launcher.watch.watcher import WorkerWatcher
from rendezvousd.common.model import WorkerEvidence, WorkerGroupPhase
from tests.sim.world.nodes import current_node

EVIDENCE_S = (0.1, 1.5)


class Watcher(WorkerWatcher):
    """The real watcher, except that workers never report progress to it: it knows which one hangs."""

    def poll_progress(self) -> None:
        group = self._agent().worker_group
        if group is None or group.phase is not WorkerGroupPhase.RUNNING:
            return
        if current_node().training.hangs(group.round_uid) and self._round_uid != group.round_uid:
            self._round_uid = group.round_uid
            self._apply(facts.HangSuspected(round_uid=group.round_uid, suspected=True))


class Saves(saves.Saves):
    """No simulated worker writes a checkpoint, so none gets a pipe for its news."""

    def begin_round(self) -> None:
        pass


class Collector:
    """Simulates collector.EvidenceCollector."""

    def __init__(
        self,
        watcher: object,
        workers: object,
        supervisor: object,
        worker_group: Callable[[], WorkerGroup | None],
        apply: Callable[[facts.Fact], None],
    ) -> None:
        self._node = current_node()
        self._worker_group = worker_group
        self._apply = apply

    def before_end(self, *_: object) -> None:
        """No simulated worker prints a timeout."""

    async def after_timeout(self, desired_state: Any, survivors: frozenset[int]) -> None:
        """Do nothing, because no simulated collective times out."""

    async def reply(self, order: orders.CollectEvidence) -> None:
        group = self._worker_group()
        if group is None or group.round_uid != order.round_uid:
            return
        await asyncio.sleep(self._node.chance.uniform(*EVIDENCE_S))
        hung = self._node.training.hangs(order.round_uid)
        workers = tuple(
            WorkerEvidence(
                rank=group.assignment.first_rank + it.local_rank,  # a service has no RANK
                local_rank=it.local_rank,
                idle_s=TICK_S,
                limit_s=0.0 if hung is None else TICK_S,  # the alert about a stall asks too, without a limit
                process_state="T" if it is hung else "S",
            )
            for it in self._node.living()
            if it.round_uid == order.round_uid
        )
        self._apply(facts.EvidenceCollected(round_uid=order.round_uid, check=order.check, workers=workers))


def patches() -> list[tuple[Any, str, Any]]:
    """Return the replacements for functions that use the machine: (where, name, what)."""
    from rdzv.node.launcher import parts

    return [(parts, "WorkerWatcher", Watcher), (parts, "EvidenceCollector", Collector), (saves, "Saves", Saves)]
