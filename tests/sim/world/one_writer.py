"""Whether a broken round has one writer at a time, and whether its greatest step is saved (One writer)."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from tests.sim.world.training import Worker

if TYPE_CHECKING:
    from tests.sim.world.checker import HistoryChecker

WRITERS_MAX = 3  # nodes that try in one round
IDLE_S = 20.0  # for the answers of workers, the loss of a node, and the daemon's choice
STALL_S = 61.0
AWAY_S = 50.0  # a node may give up a daemon that is silent for longer
REPORTED_S = 1.5  # the daemon learns with the next heartbeat that a worker is armed


@dataclass
class ObservedRescue:
    """What the workers of one round have written."""

    writers: list[Worker] = field(default_factory=list)  # that have begun
    began_at: float = 0.0  # the last write
    saved: int = 0  # the greatest step
    has_failed: bool = False
    stalled: list[Worker] = field(default_factory=list)
    unable: list[Worker] = field(default_factory=list)  # their nodes cannot write
    active_until: float = 0.0  # when the last write ended, or must be given up


class OneWriter:
    def __init__(self, checker: HistoryChecker) -> None:
        self._checker, self._world = checker, checker.world
        self._of: dict[str, ObservedRescue] = {}  # by round
        self._writing: list[Worker] = []

    def _rescue(self, worker: Worker) -> ObservedRescue:
        return self._of.setdefault(worker.round_uid, ObservedRescue())

    def _is_reachable(self, node: Any) -> bool:
        plan = self._checker.cluster.plan
        return node.up and (plan.all_gentle or (plan.all_punctual and not self._checker.in_trouble(node.name, 60.0)))

    def _writers(self) -> list[Worker]:
        return [it for it in self._writing if it.alive]

    def begins(self, worker: Worker, step: int) -> None:
        """Check that no other worker writes."""
        self._world.log(f"{worker} writes step {step}")
        for other in self._writers():
            are_known = self._is_reachable(other.node) and self._is_reachable(worker.node)
            if other.node is worker.node or (other.round_uid == worker.round_uid and are_known):
                self._world.fail("One writer", f"{worker} writes while {other} does")
        self._writing.append(worker)
        self._rescue(worker).writers.append(worker)
        self._rescue(worker).began_at = self._world.now

    def ends(self, worker: Worker, step: int, fate: str) -> None:
        """A write makes no more progress."""
        self._world.log(f"the write of {worker}: {fate}")
        rescue = self._rescue(worker)
        rescue.saved = max(rescue.saved, step if fate == "saved" else 0)
        rescue.has_failed |= fate == "failed"
        if fate == "cannot write":
            rescue.unable.append(worker)
        if fate == "stalls":
            rescue.stalled.append(worker)
        else:
            self._writing.remove(worker)
        rescue.active_until = max(rescue.active_until, self._world.now + STALL_S * (fate == "stalls"))

    def sealed(self, round_uid: str) -> None:
        """Check that no worker of an earlier round writes."""
        for worker in self._writers():
            if self._is_reachable(worker.node) and self._checker.is_in_touch(worker.node, round_uid):
                self._world.fail("One writer", f"{round_uid[:6]} is sealed while {worker} writes")

    def keeps(self, worker: Worker, since: float) -> bool:
        """Return whether a rescue explains that this worker lives, though its round has been over since then."""
        if worker.rescuer is None:
            return False
        plan, rescue = self._checker.cluster.plan, self._rescue(worker)
        if not plan.all_gentle or plan.wide.hosted:
            return True  # it may wait for a daemon; Liveness has the limit
        until = max(since, rescue.active_until, *self._checker.troubled.values()) + IDLE_S + plan.grace_s
        return self._world.now < until or any(it not in rescue.stalled for it in self._writers())

    def stopped(self, worker: Worker) -> None:
        """Check that a worker with a step is stopped only after the rescue, or because its node cannot take part."""
        node, rescue = worker.node, self._rescue(worker)
        step = worker.rescuer.step if worker.rescuer is not None else None
        if step is None or step <= rescue.saved or rescue.has_failed:
            return
        if rescue.saved == step - 1 and rescue.began_at < worker.rescuer.armed_at + REPORTED_S:
            return
        has_tried = (
            any(it.node is node for it in (*rescue.stalled, *rescue.unable))
            or len({it.node for it in rescue.writers}) >= WRITERS_MAX
            or any(it.rescuer is not None and not it.rescuer.is_asked for it in rescue.writers)  # for an agreed stop
        )
        if not has_tried and self._takes_part(node) and not self._is_disowned(worker.round_uid):
            self._world.fail("One writer", f"{worker} is stopped with step {step}, and step {rescue.saved} is saved")

    def _is_disowned(self, round_uid: str) -> bool:
        """Return whether a daemon without memory has not known this round, and has sealed another one in its place."""
        books = self._checker.books
        own = books.get(round_uid)
        return own is not None and any(
            other.daemon is not own.daemon and other.before == own.before and other.sealed_at > own.sealed_at
            for other in books.values()
        )

    def _takes_part(self, node: Any) -> bool:
        """Return whether a node stays in its job, and has had a daemon for long enough."""
        checker, plan = self._checker, self._checker.cluster.plan
        leaves = node.uid in checker.barred or node.uid in checker.stops.terminated or bool(checker.endings)
        is_late = checker.stops.is_past_grace(node.uid) or checker.survival.silent_s(node) > AWAY_S
        has_lease = not plan.wide.stop or (plan.all_gentle and not plan.wide.hosted)
        return self._is_reachable(node) and has_lease and not leaves and not is_late
