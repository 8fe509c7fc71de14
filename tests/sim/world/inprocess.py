"""Workers that can go on in the next round (`--recovery=inprocess`): their end of the socket to the launcher.

The launcher's end is the real `rdzv.node.launcher.survivors`.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Callable
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

from rdzv.api.links.rounds_link import STUCK_S
from rdzv.bare.wire import to_bytes
from tests.sim.world.nodes import NodeMachine, current_node

if TYPE_CHECKING:
    from rdzv.bare.wire import Body
    from tests.sim.world.rescuers import Rescuer
    from tests.sim.world.training import Worker

DELIVERY_S = (0.0001, 0.002)
# From the order to leave a round until a worker is out of it: in a collective, or if it computes.
IN_COLLECTIVE_S, COMPUTES_S = (0.002, 0.1), (0.2, 4.0)
COMPUTES = 0.15  # the share of workers that do
SET_UP_S = (0.1, 8.0)  # of a worker that is started without a round
SET_UP_FAILS, NEEDS_RANK = 0.15, 0.03  # shares of such workers
TERMINATED = 128 + signal.SIGTERM


class WorkerSocket:
    """The socket between a launcher and one worker. Messages arrive in their order."""

    def __init__(self, node: NodeMachine) -> None:
        self.node = node
        self.link: SimLink | None = None
        self.loop: RoundsLoop | Rescuer | None = None  # the worker's end
        self._number = next(node.descriptors)
        self._arrives_at = 0.0
        node.sockets[self._number] = self

    def fileno(self) -> int:
        return self._number

    def close(self) -> None:
        """Close the launcher's copy of the worker's end. If no worker has one, the launcher reads the end."""
        if self.node.sockets.pop(self._number, None) is not None:
            self.to_launcher(None)

    def to_worker(self, body: Body | None) -> None:
        if self.loop is not None:
            if body is not None and body["do"] == "end":
                self.loop.worker.dismissed = True
            self._deliver(self.loop.receive, body)

    def to_launcher(self, body: Body | None) -> None:
        process = self.node.process
        if self.link is not None and process is not None and process is self.link.process:
            self._deliver(process.post, self.link.receive, body)

    def _deliver(self, act: Callable[..., object], *args: Any) -> None:
        world = self.node.world
        self._arrives_at = max(self._arrives_at, world.now + self.node.chance.uniform(*DELIVERY_S))
        world.at(self._arrives_at, act, *args)


class SimLink:
    """Simulates link.Link, the launcher's end."""

    def __init__(self, socket: WorkerSocket, on_body: Callable[[Body], None], on_gone: Callable[[], None]) -> None:
        self.process = socket.node.process
        self._socket, self._on_body, self._on_gone = socket, on_body, on_gone
        self._is_open = True
        socket.link = self

    def post(self, body: Body) -> None:
        if self._is_open:
            self._socket.to_worker(body)

    def receive(self, body: Body | None) -> None:
        """Process a message. None: the worker is gone."""
        if self._is_open and body is not None:
            self._on_body(body)
        elif self._is_open:
            self._is_open = False
            self._on_gone()

    def close(self) -> None:
        if self._is_open:
            self._is_open = False
            self._socket.to_worker(None)

    finish = close  # messages that are on their way are lost


class RoundsLoop:
    """The loop over `rdzv.rounds()` in one worker."""

    def __init__(self, worker: Worker, socket: WorkerSocket) -> None:
        self.worker = worker
        self._socket = socket
        self._over = ""  # the last round that was broken
        self._sets_up = False
        self._is_left = False  # by the script, which does not come back
        self._world, self._chance = worker.node.world, worker.node.chance
        worker.loop, socket.loop = self, self

    def set_up(self) -> None:
        """Run the script up to its loop, without a round."""
        self._sets_up = self.worker.waits = True
        self._world.log(f"a worker on {self.worker.node.name} sets up")
        self._world.after(self._chance.uniform(*SET_UP_S), self._end_set_up, self.worker)

    def _end_set_up(self, worker: Worker) -> None:
        if not worker.alive or worker.told_to_stop:
            return
        if (draw := self._chance.random()) < SET_UP_FAILS:
            worker.node.training.fail(worker, 1, 0)
        elif draw < SET_UP_FAILS + NEEDS_RANK:
            self._socket.to_launcher({"is": "starts", "text": "reads RANK"})
        else:
            self._sets_up = False
            self._socket.to_launcher({"is": "out", "round": "", "holds": False})
            worker.node.training.on_leave(worker)

    def enter(self) -> None:
        """The script has reached its loop."""
        self._report("in")
        if self._over == self.worker.round_uid:
            self._end_round()

    def finish(self) -> None:
        """The script leaves its loop."""
        self._is_left = True
        self._report("done")

    def ended(self) -> None:
        """The process has ended."""
        self._socket.to_launcher(None)

    def receive(self, body: Body | None) -> None:
        """Process a message of the launcher. None: it has died, or has given up this worker."""
        worker = self.worker
        if not worker.alive:
            return
        if body is None:
            worker.node.training.stop(worker, int(signal.SIGKILL), 0.0)
        elif body["do"] == "break":
            self._over = body["round"]
            if self._over == worker.round_uid:
                self._end_round()
        elif body["do"] == "form":
            if self._sets_up:
                self._world.fail("Late seats", f"a worker on {worker.node.name} gets a round before its loop")
            self._next_round(body)
        elif worker.waits:
            worker.told_to_stop = True
            self._world.after(self._chance.uniform(*IN_COLLECTIVE_S), self._exit, worker)

    def _exit(self, worker: Worker) -> None:
        worker.node.training.end(worker, exit_code=TERMINATED)

    def _end_round(self) -> None:
        """The connections of this worker are shut. It leaves its round when it notices that."""
        worker = self.worker
        if worker.waits or self._is_left or worker.node.training.hangs(worker.round_uid) is worker:
            return
        if worker.node.training.is_blocked():
            self._world.after(STUCK_S, self._give_up, worker)
        else:
            computes = self._chance.random() < COMPUTES
            self._world.after(self._chance.uniform(*(COMPUTES_S if computes else IN_COLLECTIVE_S)), self._leave, worker)

    def _give_up(self, worker: Worker) -> None:
        if worker.acts:
            worker.told_to_stop = True
            worker.node.training.end(worker, number=int(signal.SIGKILL))

    def _leave(self, worker: Worker) -> None:
        if worker.acts and not self._is_left:
            worker.node.training.leave(worker)
            self._report("out")

    def _next_round(self, body: Body) -> None:
        """Go on in the next round."""
        before = self.worker
        env = {name: value for name, value in before.env.items() if name not in map(_text, body["unset"])}
        env |= {_text(name): _text(value) for name, value in body["set"].items()}
        self.worker = before.in_round(env)
        before.node.workers = [self.worker if it is before else it for it in before.node.workers]
        before.node.training.go_on(self.worker)

    def _report(self, word: str) -> None:
        self._socket.to_launcher({"is": word, "round": self.worker.round_uid})


def _text(value: Any) -> str:
    return os.fsdecode(to_bytes(value))


def _socketpair() -> tuple[WorkerSocket, WorkerSocket]:
    """Replaces socket.socketpair. Both ends are one object."""
    socket = WorkerSocket(current_node())
    return socket, socket


def patches() -> list[tuple[Any, str, Any]]:
    """Return the replacements for functions that use the machine: (where, name, what)."""
    from rdzv.node.launcher import worker_links

    return [
        (worker_links, "ProcessSocket", SimLink),
        (worker_links, "socket", SimpleNamespace(socketpair=_socketpair)),
        (worker_links, "os", SimpleNamespace(fstat=lambda number: SimpleNamespace(st_ino=number))),
    ]
