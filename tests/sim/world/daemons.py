"""A daemon with the real leadership, election, engine and streams, on a simulated network and etcd."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Coroutine
from types import SimpleNamespace
from typing import Any

from msgspec.structs import replace

from rendezvousd.backends.memory import MemoryBackend
from rendezvousd.config.load import Config
from rendezvousd.config.options import EtcdOptions
from rendezvousd.core.errors import Refusal
from rendezvousd.core.job import Job
from rendezvousd.core.settings import Timing
from rendezvousd.engine import (
    founder,
    node_leases,  # noqa: F401  # named, so that a mutation finds it
)
from rendezvousd.engine.leader_gate import LeaderGate
from rendezvousd.leader.leadership import Services, serve_terms
from rendezvousd.rpc.daemon_info import DaemonInfoService
from rendezvousd.rpc.join import RendezvousStreams
from rendezvousd.rpc.operator import OperatorService
from rendezvousd.rpc.store import StoreService
from rendezvousd.v1 import rendezvous_pb2 as pb
from tests.sim.world import calls
from tests.sim.world.etcd import SMALL_BYTES_MAX
from tests.sim.world.grpc_calls import JOIN, Handler, SimServer
from tests.sim.world.machines import Process, World
from tests.sim.world.network import Network
from tests.sim.world.plan import Wide

PORT = 29400
GET_DAEMON = "/rendezvousd.v1.Rendezvous/GetDaemon"
MAY_BE_DONE = "before this was durable"  # refuses a request whose effect may have been stored
AGE = 1024  # how often in a row a node could not reach its peers after days of trying


class _Health:
    def set(self, *, serving: bool) -> None:
        pass


class _Operator:
    """Calls a method for operators, and accepts a refusal."""

    def peer(self) -> str:
        return "operator"

    async def abort(self, code: object, text: str, *_: object) -> None:
        raise Refusal(text)


class SimDaemon:
    """A machine that can start a daemon repeatedly."""

    def __init__(
        self,
        world: World,
        net: Network,
        checker: Any,
        name: str,
        etcd: tuple[str, ...],
        last_call_s: float | None = None,
        machine: str = "",
        **clock: float,
    ) -> None:
        self.world, self.net, self.checker = world, net, checker
        self.name = name
        self.machine = machine or name
        self.process: Process | None = None
        self.incarnation = 0
        self.address = f"{self.machine}:{PORT}"
        self.clock = clock
        self.config = Config(
            backend="etcd" if etcd else "memory",
            etcd=EtcdOptions(endpoints=tuple(f"{e}:2379" for e in etcd)),
            timing=Timing() if last_call_s is None else Timing(last_call_s=last_call_s),
        )

    @property
    def up(self) -> bool:
        return self.process is not None and not self.process.dead

    def boot(self) -> None:
        if not self.up and not self.world.over:
            self.net.power_on(self.machine)
            self._start()

    def _start(self) -> None:
        self.incarnation += 1
        process = self.process = Process(self.world, f"{self.name}.{self.incarnation}", self.machine, **self.clock)
        process.owner = self
        process.on_exit = lambda: self._gone(process)
        self.world.log(f"{process.name} is started")
        process.start(self._run)

    async def _run(self) -> None:
        process = self.process
        assert process is not None
        leader_gate = self.leader_gate = LeaderGate()
        hosting = self.config.hosting
        streams, store = RendezvousStreams(leader_gate, hosting), StoreService(leader_gate)
        office = Services(leader_gate, streams, store, _Health())  # type: ignore[arg-type]
        self.operator = OperatorService(leader_gate)
        about = DaemonInfoService(leader_gate, self.config.backend, hosting)

        async def get_daemon(_: object, context: Any) -> None:
            await context.read()
            view = await about.get_daemon(pb.GetDaemonRequest(), context)
            with contextlib.suppress(asyncio.InvalidStateError):  # as gRPC itself replies to a call that has ended
                await context.write(view.SerializeToString())

        handlers: dict[str, Handler] = {JOIN: streams.join, GET_DAEMON: get_daemon, **calls.handlers(store)}
        self.net.listeners[self.address] = SimServer(self.net, process, handlers)
        await self._serve(serve_terms(self.config, office, self.address), leader_gate, streams)

    async def _serve(
        self, terms: Coroutine[Any, Any, None], leader_gate: LeaderGate, streams: RendezvousStreams
    ) -> None:
        await terms

    def _gone(self, process: Process) -> None:
        self.net.listeners.pop(self.address, None)
        self.net.died(process)

    def kill(self) -> None:
        if self.process is not None and self.up:
            self.world.log(f"{self.process.name} is killed")
            self.process.kill()
            self._gone(self.process)

    def lose_power(self) -> None:
        if self.process is not None and self.up:
            self.world.log(f"{self.process.name} loses its power")
            self.process.kill()
            self.net.listeners.pop(self.address, None)
            self.net.power_off(self.machine)

    def terminate(self) -> None:
        """Stop it as SIGTERM does."""
        if self.process is not None and self.up and self.process.main is not None:
            self.world.log(f"{self.process.name} is asked to end")
            self.process.post(self.process.main.cancel)

    def operate(self, what: str, run_id: str, node: str = "", grace_s: float = 0.0) -> None:
        """Let an operator send a request. `node`: a name, or to drain it the uid. `grace_s`: for an agreed stop."""
        if self.process is not None and self.up and not self.process.paused and hasattr(self, "operator"):
            self.process.post(lambda: asyncio.ensure_future(self._operate(what, run_id, node, round(1000 * grace_s))))

    async def _operate(self, what: str, run_id: str, node: str, grace_ms: int) -> None:
        context: Any = _Operator()
        try:
            match what:
                case "restart":
                    await self.operator.restart(pb.RestartRequest(run_id=run_id, grace_ms=grace_ms), context)
                case "remove":
                    await self.operator.remove_node(pb.RemoveNodeRequest(run_id=run_id, node_name=node), context)
                case "drain":
                    request = pb.RemoveNodeRequest(run_id=run_id, node_uid=node, drain=True, grace_ms=grace_ms)
                    await self.operator.remove_node(request, context)
                case _:
                    await self.operator.close(pb.CloseRequest(run_id=run_id), context)
        except Refusal as refusal:
            if what != "close" or MAY_BE_DONE not in str(refusal):
                return
        self.world.log(f"operator: {what} {node} at {self.name}")
        assert self.process is not None
        self.checker.operated(what, run_id, node, self.process)

    def age(self, run_id: str, node: str) -> None:
        """Let a node count as one that has not reached its peers for days."""
        if self.process is None or not self.up or not self.leader_gate.leads:
            return
        job_entry = self.leader_gate.engine.job_entries.get(run_id)
        if job_entry is None:
            return
        for uid, found in job_entry.job.nodes.items():
            if found.name == node and found.unreachables < AGE:
                job_entry.job = replace(
                    job_entry.job, nodes=job_entry.job.nodes.set(uid, replace(found, unreachables=AGE))
                )


class _Memory(MemoryBackend):
    """Reports what it stores."""

    async def write(self, job: Job, *, expected: int) -> int:
        stored = await super().write(job, expected=expected)
        daemon = _world().current.owner
        daemon.checker.stored(daemon.process, job)
        return stored


def _small_requests(operations_max: int) -> list[tuple[Any, str, Any]]:
    """Return the limits of an etcd that accepts no larger transactions."""
    from rendezvousd.backends import etcd, etcd_store

    half = SMALL_BYTES_MAX // 2
    return [
        (etcd, "OPERATIONS_MAX", operations_max),
        (etcd, "BYTES_MAX", half),
        (etcd, "PAGE", 2),
        (etcd_store, "PAGE_MIN", 2),
        (etcd_store, "PAGE_MAX", 2),
        (etcd_store.EtcdStores, "records_max", operations_max - 1),  # and the lane key
        (etcd_store.EtcdStores, "bytes_max", half),
    ]


def _world() -> Any:
    from tests.sim.world.nodes import _worlds

    return _worlds[-1]


def patches(wide: Wide) -> list[tuple[Any, str, Any]]:
    """Return the replacements for functions that use the machine, and for constants: (where, name, what)."""
    from rendezvousd.backends import etcd, etcd_client
    from rendezvousd.engine import actor as engine
    from rendezvousd.engine import delivery
    from rendezvousd.leader import election, leadership

    def token_hex(size: int) -> str:
        return f"{_world().current.chance.getrandbits(8 * size):0{2 * size}x}"

    secrets = SimpleNamespace(token_hex=token_hex)
    return [
        (leadership, "MemoryBackend", _Memory),
        (engine, "secrets", secrets),
        (founder, "secrets", secrets),
        (etcd, "secrets", secrets),
        (etcd_client, "random", SimpleNamespace(uniform=lambda a, b: _world().current.chance.uniform(a, b))),
        (election, "boottime", lambda: _world().current.clock()),
        *([(delivery, "SMALL_MAX", wide.small_max)] if wide.small_max else []),
        *(_small_requests(wide.operations_max) if wide.operations_max else []),
    ]
