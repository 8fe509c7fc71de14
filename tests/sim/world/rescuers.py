"""Workers under `--rescue`: their end of the socket to the launcher, as in rdzv.rescue.worker.launcher_link.

The launcher's end is the real `rdzv.rescue.node.active`.
"""

from __future__ import annotations

from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

from tests.sim.world import inprocess
from tests.sim.world.nodes import run_blocking
from tests.sim.world.training import BEHIND, STEP_S, Group, Worker

if TYPE_CHECKING:
    from rdzv.bare.wire import Body

TRAINING = "out/.rescue/training"
ANSWER_S = (0.01, 0.01, 0.5, 3.0, 8.0)  # the longest ones of a worker that finishes its step first
WRITE_S = (0.1, 1.0, 1.0, 6.0, 25.0)
REPORT_S = 1.0
HALTED = 0.5  # the share of hung workers that never answer
TORN = 0.1  # the share of workers that hold nothing
UNRECOGNISED = 0.1  # the share of victims that exit, because their error is not known as that of a victim
FATES = ("saved",) * 10 + (
    "dies",
    "dies",
    "dies",
    "stalls",
    "failed",
    "cannot write",
)  # of a write, while faults happen


class Rescuer:
    """The replica of one worker, and the thread that answers the launcher."""

    def __init__(self, worker: Worker, socket: inprocess.WorkerSocket) -> None:
        self.worker, self._socket = worker, socket
        self._world, self._chance = worker.node.world, worker.node.chance
        self._checker = worker.node.checker.rescues
        self._group: Group | None = None  # None: it is in no training
        self._is_behind, self._is_torn = self._chance.random() < 2 * BEHIND, self._chance.random() < TORN
        self._halts = self._chance.random() < HALTED
        self.is_asked = self._is_victim = False
        self.armed_at = 0.0
        worker.rescuer, socket.loop = self, self

    @property
    def step(self) -> int | None:
        """The step that it can save. None: it has none, or does not answer."""
        group = self._group
        if group is None or self._is_torn or self._is_halted:
            return None
        steps = int((group.made_s if group.since is None else self._world.now - group.since) / STEP_S) - self._is_behind
        return steps if steps > 1 else None

    @property
    def _is_halted(self) -> bool:
        return self._halts and self._group is not None and self._group.hangs is self.worker

    def arm(self, group: Group) -> None:
        """The training begins."""
        self._group = group
        self.armed_at = self._world.now
        self._say("armed", text=TRAINING)

    def finish(self, after_s: float, *, saves: bool) -> None:
        """The training ends. `saves`: it is an agreed stop, for which rank 0 writes a rescue unasked."""
        if saves and self.worker.rank == 0 and self.step is not None:
            self._write(self.step, after_s * 0.9, "saved")
            self._world.after(after_s * 0.95, self._disarm)
        else:
            self._disarm()

    def survives(self) -> bool:
        """A collective fails. Return whether the worker stays alive."""
        if self._group is None or self._chance.random() < UNRECOGNISED:
            return False
        if not self._is_victim and not self._is_halted:
            self._is_victim = True
            self.worker.node.training.on_hang(self.worker)  # it counts as a failure without an exit, too
            self._say("victim", text="RuntimeError: Connection closed by peer")
        return True

    def receive(self, body: Body | None) -> None:
        """Process a message of the launcher. None: it has closed the socket."""
        if body is None or not self.worker.alive or self._group is None or self._is_halted:
            return
        if body["do"] == "hold":
            self.is_asked = True
            is_idle = self._is_victim or self._group.hangs is not None
            self.worker.node.training.interrupt(self._group)
            self._world.after(self._chance.random() * (0.01 if is_idle else self._chance.choice(ANSWER_S)), self._hold)
        elif self.step is not None:
            fate = "saved" if self.worker.node.checker.cluster.peaceful else self._chance.choice(FATES)
            self._write(self.step, self._chance.choice(WRITE_S), fate)

    def _hold(self) -> None:
        self._say("holds nothing" if self.step is None else "holds", self.step or 0)

    def _write(self, step: int, takes_s: float, fate: str) -> None:
        self._checker.begins(self.worker, step)
        self._go_on(step, self._world.now + takes_s, fate, 0)

    def _go_on(self, step: int, until: float, fate: str, written: int) -> None:
        if not self.worker.alive:
            return
        if (left_s := until - self._world.now) > 1e-6:
            self._say("writes", written, f"rank {self.worker.rank} rescues step {step}: {written} bytes")
            self._world.after(min(REPORT_S, left_s), self._go_on, step, until, fate, written + 1)
            return
        self._checker.ends(self.worker, step, fate)
        if fate == "dies":
            self.worker.node.training.fail(self.worker, 0, 9)
        elif fate == "cannot write":
            self._say("failed", 0, "the file system is read-only")
        elif fate != "stalls":
            self._say(fate, int(fate == "failed"), text=f"rank {self.worker.rank} has {fate} step {step}")

    def _disarm(self) -> None:
        self._group = None
        self._say("disarmed")

    def _say(self, word: str, number: int = 0, text: str = "") -> None:
        if self.worker.alive:
            self._socket.to_launcher({"is": word, "number": number, "text": text})


def patches() -> list[tuple[Any, str, Any]]:
    """Return the replacements for functions that use the machine: (where, name, what)."""
    from rdzv.rescue.node import active

    return [
        (active, "run_blocking", run_blocking),
        (active, "Folder", lambda _: SimpleNamespace(drop=lambda: None)),
    ]
