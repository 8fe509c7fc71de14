"""A node with the real launcher, agent and session of `rdzvrun`, on simulated processes and stores."""

from __future__ import annotations

import asyncio
import dataclasses
import itertools
import signal
from collections.abc import Callable, Sequence
from functools import lru_cache
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, TypeVar

from rdzv.node.cli.options import Options, parse
from rdzv.node.launcher.launcher import Launcher
from rdzv.node.output.console import Console
from rdzv.node.processes import facts as process_facts
from rdzv.node.processes.stores import StoresUnavailable
from tests.sim.world.machines import Process, World
from tests.sim.world.network import Network
from tests.sim.world.training import Training, Worker

if TYPE_CHECKING:
    from tests.sim.world.inprocess import WorkerSocket
    from tests.sim.world.pages import SimPages
    from tests.sim.world.workers import Supervisor

T = TypeVar("T")

KEEPER_S = (0.02, 0.1)  # the workers of a killed launcher end within this time
OPEN_STORE_S = (0.001, 0.02)
SCRIPT = str(Path(__file__))  # any Python file, because nothing runs it


class ConsoleSink:
    """Receives the output of a console."""

    def __init__(self) -> None:
        self.lines: list[str] = []

    def put(self, data: bytes, *, own: bool = False) -> None:
        self.lines += data.decode().splitlines()

    def pin(self, line: bytes) -> None:
        pass

    def hurry(self) -> None:
        pass

    def close(self) -> None:
        pass


@lru_cache(maxsize=4096)
def options(*argv: str) -> Options:
    """Parse a command line. Variables may precede it, as in a shell."""
    environ = dict(item.split("=", 1) for item in argv if not item.startswith("--"))
    options = parse([*argv[len(environ) :], SCRIPT], environ)
    return dataclasses.replace(options, machine=options.node_name)  # or a newcomer would inherit another one's faults


class NodeMachine:
    """A machine that starts launchers, one after the other."""

    def __init__(
        self,
        world: World,
        net: Network,
        training: Training,
        checker: Any,
        name: str,
        argv: Callable[[], Sequence[str]],
        **clock: float,
    ) -> None:
        """Create it. `argv` returns the options of the next launcher."""
        self.world, self.net, self.training, self.checker = world, net, training, checker
        self.name = name
        self.kind = "same"  # or the option in which it differs from the others
        self._argv = argv
        self.process: Process | None = None
        self.uid = ""
        self.incarnation = 0
        self.workers: list[Worker] = []
        self.stores: dict[int, str] = {}  # offer by port
        self.sockets: dict[int, WorkerSocket] = {}  # that no worker has yet, by descriptor
        self.descriptors = itertools.count(3)
        self.supervisor: Supervisor | None = None
        self.responder: Any = None  # of the last launcher
        self.pages: SimPages | None = None  # of the workers of the last launcher
        self.chance = world.random(f"node {name}")
        self.clock = clock
        self.exits: list[tuple[int, str]] = []
        self.cleared_at = 0.0  # when the workers of a killed launcher have ended
        self.daemon: Any = None  # that its launchers host (hosting.py); None: they never do
        self._port = 20000

    @property
    def up(self) -> bool:
        return self.process is not None and not self.process.dead

    def boot(self) -> None:
        """Start a launcher. It needs more time to start than the leftovers of the previous one need to end."""
        if self.up or self.world.over:
            return
        if self.world.now < self.cleared_at:
            self.world.after(KEEPER_S[1], self.boot)
            return
        self.net.power_on(self.name)
        self.options = options(*self._argv())
        self.incarnation += 1
        self.uid = f"{self.name}.{self.incarnation}"
        process = self.process = Process(self.world, self.uid, self.name, **self.clock)
        process.owner = self
        process.on_exit = lambda: self._gone(process)
        self.world.log(f"{self.uid} is started")
        process.start(self._run)

    async def _run(self) -> None:
        writer = ConsoleSink()
        console = Console(self.name, writer)  # type: ignore[arg-type]
        loop = asyncio.get_running_loop()
        code = (await Launcher(self.options, {}, console, loop.time()).run()).code
        text = next((line for line in reversed(writer.lines) if not line.startswith(f"[{self.name}]   ")), "")
        self.exits.append((code, text))
        self.checker.exited(self, code, text)

    def _gone(self, process: Process) -> None:
        self.net.died(process)
        self.stores.clear()
        self.end_processes()

    # --------------------------------------------------------------------------------------------------- faults

    def kill(self) -> None:
        """Kill the launcher with SIGKILL. Its keeper ends the workers."""
        if self.process is not None and self.up:
            self.world.log(f"{self.uid} is killed")
            self.checker.node_died(self)
            self.process.kill()
            self.net.died(self.process)
            self.stores.clear()
            clears_s = self.chance.uniform(*KEEPER_S)
            self.cleared_at = self.world.now + clears_s
            self.world.after(clears_s, self.end_processes)
            if self.daemon is not None:
                self.daemon.let_go()

    def lose_power(self) -> None:
        if self.process is not None and self.up:
            self.world.log(f"{self.uid} loses its power")
            self.checker.node_died(self)
            self.process.kill()
            self.net.power_off(self.name)
            self.stores.clear()
            self.end_processes()

    def end_processes(self) -> None:
        """End all processes of a launcher, as its keeper does."""
        self.end_workers(self.living())
        if self.daemon is not None:
            self.daemon.kill()

    def end_workers(self, workers: Sequence[Worker]) -> None:
        for worker in workers:
            self.training.end(worker, number=int(signal.SIGKILL), hint=True)

    def signal(self, number: int) -> bool:
        """Send its launcher a signal. Return whether the launcher handles it."""
        if self.process is None or not self.up or number not in self.process.loop.signals:
            return False
        self.world.log(f"{self.uid} gets signal {number}")
        self.process.post(self.process.loop.signals[number])
        return True

    def lose_stores(self) -> None:
        """Kill its store server."""
        if self.process is not None and self.up and self.supervisor is not None and not self.options.service:
            self.world.log(f"the stores of {self.uid} are lost")
            self.stores.clear()
            self.supervisor.helper = False
            fact = process_facts.HelperEnded(name=SimStoreServer.NAME, exit_code=1, signal=0)
            self.process.post(self.supervisor.on_fact, fact)

    # --------------------------------------------------------------------------------------------- its true state

    def living(self) -> list[Worker]:
        return [worker for worker in self.workers if worker.alive]

    def acting(self) -> list[Worker]:
        """Return the workers that take part in a round. The others wait for the next one."""
        return [worker for worker in self.workers if worker.acts]

    def open_store(self, offer_id: str) -> int:
        self._port += 1
        self.stores[self._port] = offer_id
        return self._port


def current_node() -> NodeMachine:
    owner = _world().current.owner
    assert isinstance(owner, NodeMachine)
    return owner


class SimStoreServer:
    """Simulates stores.StoreServer."""

    NAME = "store-server"

    def __init__(self, **_: object) -> None:
        self._node = current_node()
        self.problem = ""
        self.unusable = False

    async def start(self, supervisor: Supervisor) -> None:
        supervisor.helper = True

    async def open(self, offer_id: str, ports: object, address: str = "") -> int:
        await asyncio.sleep(self._node.chance.uniform(*OPEN_STORE_S))
        if self._node.supervisor is None or not self._node.supervisor.helper:
            raise StoresUnavailable("it died")
        return self._node.open_store(offer_id)

    def begin_round(self, offer_id: str) -> None:
        pass

    def notice_end(self) -> None:
        pass

    async def drop(self, offer_id: str) -> None:
        for port in [port for port, watermark in self._node.stores.items() if watermark == offer_id]:
            del self._node.stores[port]

    async def close(self) -> None:
        if not self._node.world.over:
            self._node.stores.clear()


class SimFreePorts(SimStoreServer):
    """Simulates ports.FreePorts, with which a service offers itself."""

    async def start(self, supervisor: Supervisor) -> None:
        pass

    async def open(self, offer_id: str, ports: object, address: str = "") -> int:
        return self._node.open_store(offer_id)


class SimReadyCommand:
    """Simulates the ShellCommand of `--ready-command`."""

    def __init__(self, _option: str, command: str, *_: object) -> None:
        self._node = current_node()
        self._is_syntax_check = command != "check"
        self.exit_code = 0

    def ended(self, _fact: object) -> None:
        pass

    async def run(self) -> str:
        await asyncio.sleep(0.05)
        passes = self._is_syntax_check or any(map(self._node.checker.services.passes_check, self._node.living()))
        self.exit_code = 0 if passes else 1
        return "" if passes else "no answer"


class _NoAnswer(Exception):
    pass


async def run_blocking(call: Callable[[], T], *, within_s: float) -> T:
    """Replaces run_blocking.run_blocking, without a thread."""
    try:
        return call()
    except _NoAnswer:
        await asyncio.sleep(within_s)
        raise TimeoutError from None


async def _no_tls_problem(_: Any) -> str:
    return ""


def connect(where: Any) -> None:
    """Replaces the connection attempt of net/probe.py: return whether a store listens there."""
    node = current_node()
    checker = node.checker
    target = checker.cluster.machine(where.host)
    net = node.net
    if (
        target is None
        or where.host in net.off
        or net.is_cut(node.name, where.host)
        or net.is_cut(where.host, node.name)
    ):
        raise _NoAnswer
    if where.port not in target.stores:
        raise ConnectionRefusedError(111, "Connection refused")


_worlds: list[World] = []  # the running one


def _world() -> Any:
    return _worlds[-1]


def _inline_thread(target: Callable[[], None], **_: object) -> SimpleNamespace:
    """For callers of the real `run_blocking`. A real thread would end at a random moment of the simulated time."""
    return SimpleNamespace(start=target)


def patches() -> list[tuple[Any, str, Any]]:
    """Return the replacements for functions that use the machine: (where, name, what)."""
    from rdzv.net import channels, probe
    from rdzv.net import run_blocking as blocking
    from rdzv.node.connection import driver, session, split_brain
    from rdzv.node.launcher import launcher, own_address, parts, service_watch, survey, worker_ends
    from rdzv.node.launcher.watch import core_dumps, sampler

    return [
        (blocking, "threading", SimpleNamespace(Thread=_inline_thread)),
        (parts, "StoreServer", SimStoreServer),
        (worker_ends, "StoreServer", SimStoreServer),
        (launcher, "StoreServer", SimStoreServer),
        (parts, "safe_imports", lambda _: parts.SafeImports.ALL),
        (parts, "FreePorts", SimFreePorts),
        (service_watch, "ShellCommand", SimReadyCommand),
        (parts, "remove_stale", lambda _=None: 0),
        (parts, "run_blocking", run_blocking),
        (survey, "run_blocking", run_blocking),
        (survey, "Describer", lambda *_: SimpleNamespace(describe=lambda: {"python": "3"}, code=dict)),
        (sampler, "run_blocking", run_blocking),
        (sampler, "look_at", lambda _: []),
        (core_dumps, "is_dumping", lambda _: False),
        (own_address, "run_blocking", run_blocking),
        (own_address, "given_address_problem", lambda *_: ""),
        (launcher, "uuid", SimpleNamespace(uuid4=lambda: SimpleNamespace(hex=current_node().uid))),
        (probe, "run_blocking", run_blocking),
        (session, "run_blocking", run_blocking),
        (session, "find_tls_problem", _no_tls_problem),
        (split_brain, "run_blocking", run_blocking),
        (split_brain, "addresses", lambda endpoint: (endpoint,)),
        (channels, "addresses", lambda endpoint: (endpoint,)),
        (probe, "_connect", connect),
        (probe, "is_ours", lambda _: False),
        (launcher, "boottime", lambda: _world().current.clock()),
        (driver, "boottime", lambda: _world().current.clock()),
        (session, "boottime", lambda: _world().current.clock()),
        (launcher.Launcher, "_end_session", driver.NodeDriver._end_session),  # a report needs a clock and files
        (session, "time", SimpleNamespace(monotonic=lambda: _world().current.clock())),
        (session, "random", SimpleNamespace(uniform=lambda a, b: _world().current.chance.uniform(a, b))),
    ]
