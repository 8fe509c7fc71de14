"""A daemon that the launchers of one node host, with the real rules of when it starts and ends."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from typing import Any

from rdzv.net.endpoints import Endpoint
from rdzv.net.listener import Listener
from rdzv.node.hosting.own_daemon import NotServing, OwnDaemon
from rendezvousd.app.hosted import no_longer_needed
from rendezvousd.config.load import load
from rendezvousd.engine.leader_gate import LeaderGate
from rendezvousd.rpc.join import RendezvousStreams
from tests.sim.world.daemons import SimDaemon
from tests.sim.world.nodes import current_node, run_blocking

IMPORT_S = (0.1, 1.0)  # from the start of its process until it can serve


class HostedDaemon(SimDaemon):
    """The daemon of one node. Its launcher starts it, and it never outlives this launcher."""

    _on_end: Callable[[], None]

    def boot(self) -> None:
        """Do nothing, because only a launcher starts it."""

    def host(self, options: Sequence[str], on_end: Callable[[], None]) -> None:
        """Start it for a launcher. `on_end` is called when it has ended."""
        self.config = load(options, {})
        self._on_end = on_end
        self._control = asyncio.Event()
        self._start()

    def let_go(self) -> None:
        """Close the pipe from its launcher. It ends when the other nodes can do without it."""
        if self.process is not None and self.up:
            self.process.post(self._control.set)

    async def control_closed(self) -> None:
        await self._control.wait()

    async def _serve(
        self, terms: Coroutine[Any, Any, None], leader_gate: LeaderGate, streams: RendezvousStreams
    ) -> None:
        tasks = {asyncio.ensure_future(terms), asyncio.ensure_future(no_longer_needed(0, leader_gate, streams))}
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)

    def _gone(self, process: Any) -> None:
        super()._gone(process)
        self._on_end()


class SimOwnDaemon(OwnDaemon):
    """Simulates the process and the pipes of an OwnDaemon."""

    def __init__(self, start: Any, listen: Sequence[Endpoint], options: Sequence[str], log: Any) -> None:
        super().__init__(start, listen, options, log)
        node = current_node()
        assert isinstance(node.daemon, HostedDaemon)
        assert node.process is not None
        self._node, self._daemon, self._launcher = node, node.daemon, node.process
        self._serves = False

    async def prepare(self) -> None:
        self._ended.clear()
        await asyncio.sleep(self._node.chance.uniform(*IMPORT_S))

    async def start(self) -> Endpoint:
        if self._ended.is_set():
            await self.prepare()
        if self._daemon.up:
            self._ended.set()
            raise NotServing(f"cannot listen on {self._daemon.address}")
        self._serves = True
        self._daemon.host([*(f"--listen={where}" for where in self._listen), *self._options], self._process_ended)
        return self._listen[0]

    def let_go(self) -> None:
        if self._serves:
            self._daemon.let_go()
        else:
            self._ended.set()

    def _process_ended(self) -> None:
        self._serves = False
        self._launcher.post(self._ended.set)


async def _read(_: int) -> bytes:
    """Replaces hosted._read: return at the end of the pipe from the launcher."""
    from tests.sim.world.nodes import _worlds

    current = _worlds[-1].current
    assert current is not None
    await current.owner.control_closed()
    return b""


def _listener(endpoint: Endpoint) -> Listener:
    """Replaces listener.listener."""
    node = current_node()
    net, host = node.net, endpoint.host
    if host in net.off or net.is_cut(node.name, host) or net.is_cut(host, node.name):
        return Listener.SILENT
    server = net.listeners.get(f"{host}:{endpoint.port}")
    if server is None:
        return Listener.NONE
    return Listener.SILENT if server.process.paused else Listener.GRPC


def patches() -> list[tuple[Any, str, Any]]:
    """Return the replacements for functions that use the machine: (where, name, what)."""
    from rdzv.node.hosting import host_rule, hosting
    from rendezvousd.app import hosted

    return [
        (host_rule, "run_blocking", run_blocking),
        (host_rule, "look_up", lambda host: [host]),
        (host_rule, "is_ours", lambda address: address == current_node().name),
        (host_rule, "listener", _listener),
        (hosting, "may_have_moved", lambda *_: False),  # simulated hosts keep their addresses
        (hosting, "OwnDaemon", SimOwnDaemon),
        (hosted, "_read", _read),
    ]
