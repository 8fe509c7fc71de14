"""Whether workers go on in the next round as docs/concepts/in-process-recovery.md says, and whether the job keeps its
progress."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any

from tests.sim.world.inprocess import DELIVERY_S
from tests.sim.world.training import STEP_S, Group, Worker

if TYPE_CHECKING:
    from tests.sim.world.checker import HistoryChecker


LEASE_MAX_S = 10.5  # the longest one that a daemon sets here, and some time for the kill


class Survival:
    lease_max_s = LEASE_MAX_S

    def __init__(self, checker: HistoryChecker) -> None:
        self._checker, self._world = checker, checker.world
        self._answered_at: dict[str, float] = {}  # by node: when a daemon did so last
        self._seats: dict[str, str] = {}  # by node: the newest round in which it was assigned a seat
        self._waiting: set[Worker] = set()  # for the next round, from before any order to stop
        self._last: Group | None = None  # the last one that began to train
        self._saved_s = math.inf  # the work that was left after the newest checkpoint of these

    def answered(self, node: Any) -> None:
        """A node has read a reply of a daemon."""
        self._answered_at[node.uid] = self._world.now

    def silent_s(self, node: Any) -> float:
        """Return how long this node has read no reply."""
        return self._world.now - self._answered_at[node.uid]

    def assigned(self, uid: str, round_uid: str) -> None:
        """A node has received a seat."""
        self._seats[uid] = round_uid

    def goes_on(self, worker: Worker) -> None:
        """Check that a worker that has waited goes on in the newest round of its node."""
        newest = self._seats.get(worker.node.uid, "")
        if worker.round_uid != newest:
            self._world.fail("Survivors", f"{worker} goes on, and the newest round of its node is {newest[:6]}")

    def left(self, worker: Worker) -> None:
        """A worker has left its round."""
        self._world.after(DELIVERY_S[1], self._is_known, worker)
        if self._checker.job.plan.wide.stop:
            self._look(worker)

    def _is_known(self, worker: Worker) -> None:
        """The launcher knows that a worker waits. Until then it may give it up."""
        if worker.waits and not worker.told_to_stop:
            self._waiting.add(worker)

    def _look(self, worker: Worker) -> None:
        """Check now and then that a worker that waits ends with the lease of its node."""
        if not worker.alive or not worker.waits:
            return
        silent_s = self.silent_s(worker.node)
        if silent_s > self.lease_max_s:
            self._world.fail("Daemon loss", f"{worker} lives, and no daemon has answered for {silent_s:.1f} s")
        self._world.after(1.0, self._look, worker)

    def ended(self, worker: Worker) -> None:
        """Check that a worker that waits is not replaced, unless its launcher was paused and had no time to notice
        it."""
        if worker in self._waiting and worker.told_to_stop and not worker.dismissed and not worker.node.process.pauses:
            self._world.fail("Survivors", f"{worker} waits for the next round, and is stopped")

    def trains(self, group: Group) -> None:
        """Check that a round begins with the newest state, as far as a worker has it."""
        last, self._last = self._last, group
        if last is None:
            return
        if last.since is None:  # otherwise it is cut off, and its checkpoints do not count
            self._saved_s = min(self._saved_s, last.saved_s)
        workers = list(group.ranks.values())
        knows = any(worker.before is None or worker.before in last.ranks.values() for worker in workers)
        left_s = [it.left_s for it in self._in_touch(workers[0].round_uid) if it.left_s is not None]
        newest_s = min([*left_s, self._saved_s] if knows else left_s, default=math.inf)
        if group.left_s > newest_s + STEP_S:
            self._world.fail(
                "State",
                f"{workers[0].round_uid[:6]} begins with {group.left_s:.1f} s of work, {newest_s:.1f} s were left",
            )

    def _in_touch(self, round_uid: str) -> list[Worker]:
        """Return the live workers of the members of this round that the daemon knew when it sealed it."""
        members = self._checker.books[round_uid].members
        nodes = [it for it in self._checker.job.nodes.values() if it.uid in members]
        return [worker for it in nodes if self._checker.is_in_touch(it, round_uid) for worker in it.living()]
