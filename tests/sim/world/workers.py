"""A launcher's processes. The real `rdzv.node.launcher.workers` prepares them."""

from __future__ import annotations

import asyncio
import signal as signals
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from types import SimpleNamespace
from typing import Any, TypeVar

from rdzv.node.agent import model
from rdzv.node.output.kept_lines import OutputMemory
from rdzv.node.output.stdio import RoundFiles
from rdzv.node.processes import facts as process_facts
from rdzv.node.processes import supervisor as processes
from tests.sim.world.inprocess import RoundsLoop
from tests.sim.world.nodes import NodeMachine, SimStoreServer, current_node, run_blocking
from tests.sim.world.pages import Caller, SimPages
from tests.sim.world.rescuers import Rescuer
from tests.sim.world.training import Worker

T = TypeVar("T")

SPAWN_S = (0.02, 0.3)
# The stderr of a worker that fails because another one did, as gloo prints it.
SECONDARY = b"RuntimeError: [gloo/transport/tcp/pair.cc:553] Connection closed by peer [10.0.0.2]:4711"


class Supervisor:
    """Simulates processes.Supervisor, with which the launcher runs its processes."""

    def __init__(self, node: NodeMachine, on_fact: Callable[[process_facts.ProcessFact], None]) -> None:
        self._node, self.on_fact = node, on_fact
        self.helper = False
        self.background = ()
        self._withdrawn = False
        self._closed = False
        self._hurried = asyncio.Event()
        node.supervisor = self
        self._until: float | None = None  # the end of the workers' lease
        self._ends: dict[int, process_facts.WorkerExited] = {}  # the last one of each local rank

    @classmethod
    async def start(cls, on_fact: Callable[[process_facts.ProcessFact], None], **_: Any) -> Supervisor:
        return cls(current_node(), on_fact)

    async def spawn(
        self, round_uid: str, commands: Sequence[process_facts.WorkerCommand], survivors: Collection[int] = ()
    ) -> None:
        self._withdrawn = False
        node = self._node
        ended = self._continue(survivors, round_uid)
        if commands:
            await asyncio.sleep(node.chance.uniform(*SPAWN_S))
            if self._withdrawn:
                raise process_facts.WorkerSpawnError(0, "withdrawn")
        started = [self._worker(command) for command in commands]
        node.workers = node.living() + started
        for worker in started:
            worker.counts_for = round_uid
            node.training.start(worker)
        for fact in ended:
            self.on_fact(fact)

    def _worker(self, command: process_facts.WorkerCommand) -> Worker:
        node, local_rank = self._node, command.local_rank
        assert node.pages is not None
        caller = Caller(node.pages.of_workers[local_rank].words)
        worker = Worker.of(command.env, node=node, local_rank=local_rank, on_end=self._ended, caller=caller)
        if command.pass_fds:
            (Rescuer if node.options.rescue else RoundsLoop)(worker, node.sockets.pop(command.pass_fds[0]))
        return worker

    def _continue(self, survivors: Collection[int], round_uid: str) -> list[process_facts.WorkerExited]:
        """Move these workers to another round. Return the ends of those that have died just before."""
        alive = {worker.local_rank: worker for worker in self._node.living() if worker.local_rank in survivors}
        for worker in alive.values():
            worker.counts_for = round_uid
        dead = sorted(set(survivors) - alive.keys())
        return [replace(self._ends[local_rank], round_uid=round_uid) for local_rank in dead]

    def _ended(self, worker: Worker) -> None:
        process = self._node.process
        if process is not None and not process.dead:
            process.post(self._tell_ended, worker)

    def _tell_ended(self, worker: Worker) -> None:
        if self._closed:
            return
        fact = self._ends[worker.local_rank] = process_facts.WorkerExited(
            round_uid=worker.counts_for,
            local_rank=worker.local_rank,
            exit_code=worker.exit_code,
            signal=worker.signal,
            at=asyncio.get_running_loop().time(),
        )
        self.on_fact(fact)

    async def stop(
        self, *, signal: int = signals.SIGTERM, grace_s: float, keep: Collection[int] = (), **_: object
    ) -> int:
        node = self._node
        stopped = [worker for worker in node.living() if worker.local_rank not in keep]
        for worker in stopped:
            node.training.stop(worker, signal, grace_s)
        while any(worker.alive for worker in stopped):
            if self._hurried.is_set():
                node.end_workers(stopped)
            await asyncio.sleep(0.05)
        await asyncio.sleep(0)  # the exits of the workers are reported first
        return 0

    def learn_from_source(self, _hooks) -> None:
        """Do nothing, because simulated nodes have no zygote."""

    def skip_grace(self) -> None:
        self._hurried.set()

    def reopen(self, _directory: str) -> None:
        pass

    def pause(self, *, is_on: bool) -> None:
        node = self._node
        node.world.log(f"the workers of {node.uid} {'are paused' if is_on else 'go on'}")
        for worker in node.acting():
            worker.paused_at = node.world.now if is_on else None
            (node.checker.one_round.paused if is_on else node.checker.one_round.acts)(worker)

    def withdraw(self) -> None:
        self._withdrawn = True

    def signal(self, number: int, local_rank: int | None = None) -> None:
        for worker in self._node.living():
            if worker.local_rank == local_rank and number == signals.SIGKILL:
                self._node.training.stop(worker, number, 0.0)

    def set_lease_end(self, until: float | None) -> None:
        """End everything at that instant, whatever the state of the launcher, as the keeper does."""
        if until == self._until:
            return
        self._until = until
        process = self._node.process
        if until is not None and process is not None:
            self._node.world.at(process.when(until), self._lease_ended, until)

    def _lease_ended(self, until: float) -> None:
        node = self._node
        if until != self._until or node.supervisor is not self or not node.up or node.process is None:
            return
        node.world.log(f"the lease of {node.uid} has ended")
        node.end_processes()
        node.stores.clear()
        self.helper = False
        self._withdrawn = True
        node.process.post(self.on_fact, process_facts.SpawnerEnded(text="its lease ended", by_lease=True))
        node.process.post(
            self.on_fact, process_facts.HelperEnded(name=SimStoreServer.NAME, exit_code=0, signal=int(signals.SIGKILL))
        )

    def pids(self) -> dict[int, int]:
        """Return a pid for each worker that can survive. One that is late in leaving its round counts as halted."""
        return {worker.local_rank: 1 for worker in self._node.living() if self._node.options.recovery == "inprocess"}

    def alive(self) -> int:
        return len(self._node.living())

    async def stop_helper(self, name: str) -> None:
        self.helper = False

    async def close(self, **_: bool) -> None:
        self._closed = True
        if not self._node.world.over:
            self._node.end_workers(self._node.living())


class SimStdio:
    """Simulates stdio.Stdio: no worker prints anything, except why it failed."""

    def __init__(self, *_: object) -> None:
        self._node = current_node()
        self.log_dir = SimpleNamespace(path="")
        self.memory = OutputMemory()
        self.loss = ""

    def holds_workers(self) -> bool:
        return False

    def hurry(self) -> None:
        pass

    async def prepare(self, seat: model.Assignment, scratch: str, envs: Mapping[int, dict[str, str]]) -> RoundFiles:
        return RoundFiles({}, [""] * seat.slots, {}, {})

    def open(self, seat: model.Assignment, files: RoundFiles) -> dict[int, tuple[int, int]]:
        return dict.fromkeys(range(seat.slots), (1, 2))

    def handed_over(self) -> None:
        pass

    async def caught_up(self, local_rank: int) -> None:
        pass

    def shows_errors(self, local_rank: int) -> bool:
        return False

    def last_bytes(self, local_rank: int, **_: bool) -> bytes:
        return SECONDARY if any(it.hint and it.local_rank == local_rank for it in self._node.workers) else b""

    async def finish(self, keep: frozenset[int] = frozenset(), **_: bool) -> dict[int, Any]:
        return {}

    async def close(self, **_: bool) -> None:
        pass


def _now() -> float:
    return asyncio.get_running_loop().time()


def patches() -> list[tuple[Any, str, Any]]:
    """Return the replacements for functions that use the machine: (where, name, what)."""
    from rdzv.node.launcher import workers

    return [
        (processes, "Supervisor", Supervisor),
        (workers, "Stdio", SimStdio),
        (workers, "Pages", SimPages),
        (workers, "run_blocking", run_blocking),
        (workers, "oom_kills", tuple),
        (workers, "time", SimpleNamespace(time=_now, monotonic=_now)),
    ]
