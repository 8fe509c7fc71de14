"""The sockets to workers that may live on in the next round. Messages become facts, and orders become messages.

rdzv.node.agent.inprocess.survivors has the decisions, and rdzv.api.links.rounds_link the other end.
"""

from __future__ import annotations

import socket
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

from rdzv.api.links.rounds_link import VARIABLE
from rdzv.bare.wire import to_text
from rdzv.node.agent import facts, orders
from rdzv.node.agent.model import LoopPhase
from rdzv.node.launcher.worker_links import WorkerLinks
from rendezvousd.common.backports import assert_never

if TYPE_CHECKING:
    from rdzv.bare.wire import Body


@dataclass(slots=True)
class _Worker:
    env: Mapping[str, str]
    round_uid: str


class Survivors:
    """The sockets to this node's workers, by local rank. All calls belong to one event loop."""

    def __init__(self, on_fact: Callable[[facts.Fact], None]) -> None:
        self._on_fact = on_fact
        self._workers: dict[int, _Worker] = {}
        self._links = WorkerLinks(VARIABLE, self._gone)

    def connect(self, round_uid: str, local_rank: int, env: dict[str, str]) -> tuple[int, ...]:
        """See `WorkerLinks.connect`."""
        worker = _Worker(env, round_uid)
        descriptors = self._links.connect(local_rank, env, partial(self._received, local_rank, worker))
        self._workers[local_rank] = worker
        return descriptors

    def adopt(self, sock: socket.socket, env: Mapping[str, str]) -> None:
        """Make the process at the other end the only worker."""
        worker = self._workers[0] = _Worker({**env, VARIABLE: ""}, "")
        self._links.adopt(0, sock, partial(self._received, 0, worker))

    def connected(self) -> None:
        self._links.connected()

    def execute(self, order: orders.SurvivorOrder) -> None:
        """Send the messages of an order."""
        match order:
            case orders.LeaveRound():
                self._post("break", order.local_ranks)
            case orders.PeerFinished():
                self._post("finished", order.local_ranks)
            case orders.GiveUp():
                self.give_up(order.local_ranks)
            case orders.Dismiss():
                self.dismiss()
            case _:
                assert_never(order)

    def dismiss(self, why: str = "") -> None:
        """Notify all workers that no round follows."""
        for local_rank in self._workers:
            self._links.post(local_rank, {"do": "end", "text": why})

    def begin_round(self, round_uid: str, environments: Mapping[int, Mapping[str, str]]) -> None:
        """Let these workers go on in the next round, each with its new environment."""
        begun = sorted(environments.keys() & self._workers.keys())  # the supervisor reports the end of the others
        for local_rank in begun:
            worker = self._workers[local_rank]
            env = {**environments[local_rank], VARIABLE: worker.env[VARIABLE]}
            new = {to_text(name): to_text(value) for name, value in env.items() if worker.env.get(name) != value}
            old = [to_text(name) for name in worker.env if name not in env]
            worker.env, worker.round_uid = env, round_uid
            self._links.post(local_rank, {"do": "form", "round": round_uid, "set": new, "unset": old})
        for local_rank in begun:
            self._on_fact(facts.LoopChanged(round_uid=round_uid, local_rank=local_rank, phase=LoopPhase.IN))

    def ended(self, round_uid: str, local_rank: int) -> None:
        """Forget a worker of this round that has ended. Its socket can still be open in a process that it started."""
        worker = self._workers.get(local_rank)
        if worker is not None and worker.round_uid == round_uid:
            self._links.drop((local_rank,))
            self._gone(local_rank)

    def give_up(self, local_ranks: Collection[int]) -> None:
        """Close the sockets to these workers. No fact about them follows."""
        self._links.drop(local_ranks)
        for local_rank in self._workers.keys() & set(local_ranks):
            del self._workers[local_rank]

    def keep_only(self, local_ranks: Collection[int]) -> None:
        """Give up all other workers."""
        self.give_up(self._workers.keys() - set(local_ranks))

    def close(self) -> None:
        self._links.close()
        self._workers.clear()

    def _post(self, word: str, local_ranks: frozenset[int]) -> None:
        for local_rank in sorted(local_ranks & self._workers.keys()):
            self._links.post(local_rank, {"do": word, "round": self._workers[local_rank].round_uid})

    def _received(self, local_rank: int, worker: _Worker, body: Body) -> None:
        uid, phase = worker.round_uid, LoopPhase(body["is"])
        if "failed" in body:
            self._on_fact(facts.CollectiveFailed(round_uid=uid, local_rank=local_rank, text=body["failed"]))
            return
        text, holds = body.get("text", ""), bool(body.get("holds", True))
        self._on_fact(
            facts.LoopChanged(round_uid=uid, local_rank=local_rank, phase=phase, text=text, holds_state=holds)
        )

    def _gone(self, local_rank: int) -> None:
        del self._workers[local_rank]
        self._on_fact(facts.LinkClosed(local_rank=local_rank))
