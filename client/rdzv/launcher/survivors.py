"""Workers that live on from one round to the next (`--recovery=inprocess`). See rdzv.inprocess.

    starts ──in──→ takes part ──break──→ must come out ──out──→ waits ──form──→ takes part
                       └──done, left──→ has left the loop of its script

Only a worker that takes part can be recovered inside its process. All others are stopped, and started again.
"""

from __future__ import annotations

import asyncio
import enum
import os
import socket
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING

from rdzv.inprocess.launcher_link import VARIABLE
from rdzv.processes.bare.wire import to_text
from rdzv.processes.link import Link
from rendezvousd import aio

if TYPE_CHECKING:
    from rdzv.processes.bare.wire import Body

PLACE = 3  # the descriptor of the socket in a worker


class _Phase(enum.Enum):
    STARTS = "starts"
    TAKES_PART = "in"
    WAITS = "out"
    DONE = "done"
    LEFT = "left"


@dataclass(slots=True)
class _Worker:
    link: Link
    env: Mapping[str, str]
    round_uid: str
    phase: _Phase = _Phase.STARTS


class Survivors:
    """The sockets to this node's workers, by local rank. All calls belong to one event loop."""

    def __init__(self) -> None:
        self._workers: dict[int, _Worker] = {}
        self._changed = asyncio.Event()
        self._theirs: list[socket.socket] = []
        self._hurry = False
        self._over = ""  # the last round that was ended

    @property
    def waiting(self) -> frozenset[int]:
        """Return the workers that wait for the next round."""
        return self._in_phase(_Phase.WAITS)

    def connect(self, round_uid: str, local_rank: int, env: dict[str, str]) -> tuple[int, ...]:
        """Make a socket for a new worker. Add its variable to `env`, and return the descriptor to pass, which stays
        open until `connected`. Raises OSError."""
        ours, theirs = socket.socketpair()
        self._theirs.append(theirs)
        env[VARIABLE] = f"{PLACE}:{os.fstat(theirs.fileno()).st_ino}"
        link = Link(ours, lambda body: self._received(worker, body), lambda: self._gone(local_rank, worker))
        worker = _Worker(link, env, round_uid)
        self._workers[local_rank] = worker
        return (theirs.fileno(),)

    def adopt(self, sock: socket.socket, env: Mapping[str, str], on_end: Callable[[str], None]) -> None:
        """Make the process at the other end the only worker. `on_end` is called when it has left its loop: with the
        reason, or with an empty text if all workers have."""

        def received(body: Body) -> None:
            self._received(worker, body)
            if worker.phase in (_Phase.DONE, _Phase.LEFT):
                on_end(body.get("text", ""))

        def gone() -> None:
            self._gone(0, worker)
            if worker.phase not in (_Phase.DONE, _Phase.LEFT):
                on_end("its process has ended")

        worker = self._workers[0] = _Worker(Link(sock, received, gone), {**env, VARIABLE: ""}, "")

    async def begun(self) -> None:
        """Return when no worker is on its way to its loop."""
        while self._in_phase(_Phase.STARTS):
            self._changed.clear()
            await self._changed.wait()

    def connected(self) -> None:
        """Close the workers' ends, after the start or its failure."""
        while self._theirs:
            self._theirs.pop().close()

    async def end_round(self, round_uid: str, within_s: float) -> tuple[frozenset[int], frozenset[int]]:
        """End the round in all workers that take part. Return those that wait for the next one now, and those that did
        not come out in time."""
        self._hurry, self._over = False, round_uid
        for local_rank in self._in_phase(_Phase.TAKES_PART):
            self._break(self._workers[local_rank])
        until = asyncio.get_running_loop().time() + within_s
        while self._in_phase(_Phase.TAKES_PART) and not self._hurry:
            self._changed.clear()
            try:
                async with aio.timeout_at(until):
                    await self._changed.wait()
            except TimeoutError:
                break
        stuck = self._in_phase(_Phase.TAKES_PART)
        for local_rank in stuck:
            self._workers.pop(local_rank).link.close()  # it may still come out, which is too late
        return self.waiting, stuck

    def dismiss(self, why: str = "") -> None:
        """End the workers that wait for the next round, because there is none for them. The others must not wait for it
        either when their peers have gone."""
        for worker in list(self._workers.values()):  # one may be gone
            worker.link.post({"do": "end", "text": why})

    def hurry(self) -> None:
        """End the wait of `end_round`."""
        self._hurry = True
        self._changed.set()

    def begin_round(self, round_uid: str, environments: Mapping[int, Mapping[str, str]]) -> None:
        """Let these workers go on in the next round, each with its new environment."""
        for local_rank, env in environments.items():
            worker = self._workers.get(local_rank)
            if worker is None:
                continue  # it has just ended, which the supervisor reports
            env = {**env, VARIABLE: worker.env[VARIABLE]}
            new = {to_text(name): to_text(value) for name, value in env.items() if worker.env.get(name) != value}
            old = [to_text(name) for name in worker.env if name not in env]
            worker.phase, worker.env, worker.round_uid = _Phase.TAKES_PART, env, round_uid
            worker.link.post({"do": "form", "round": round_uid, "set": new, "unset": old})

    def ended(self, round_uid: str, local_rank: int) -> None:
        """Forget a worker of this round that has ended. Its socket can still be open in a process that it started."""
        worker = self._workers.get(local_rank)
        if worker is not None and worker.round_uid == round_uid:
            worker.link.close()
            self._gone(local_rank, worker)

    def finished(self, round_uid: str) -> None:
        """Report to the others of this round that a worker has ended without a failure."""
        for local_rank in self._in_phase(_Phase.TAKES_PART):
            if self._workers[local_rank].round_uid == round_uid:
                self._workers[local_rank].link.post({"do": "finished", "round": round_uid})

    def close(self) -> None:
        self.connected()
        for worker in self._workers.values():
            worker.link.close()
        self._workers.clear()

    def _in_phase(self, phase: _Phase) -> frozenset[int]:
        return frozenset(local_rank for local_rank, worker in self._workers.items() if worker.phase is phase)

    def _received(self, worker: _Worker, body: Body) -> None:
        worker.phase = _Phase(body["is"])
        if worker.phase is _Phase.TAKES_PART and worker.round_uid == self._over:
            self._break(worker)  # it has just reached its loop
        self._changed.set()

    def _break(self, worker: _Worker) -> None:
        worker.link.post({"do": "break", "round": worker.round_uid})

    def _gone(self, local_rank: int, worker: _Worker) -> None:
        if self._workers.get(local_rank) is worker:
            del self._workers[local_rank]
        self._changed.set()
