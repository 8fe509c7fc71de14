"""A story on the engine in virtual time: daemons that start and die, and nodes that connect to the one they reach."""

from __future__ import annotations

import asyncio
import contextlib

from msgspec.structs import replace

from rdzv.net.endpoints import Endpoint
from rdzv.node.connection.split_brain import LeaderIdentity
from rendezvousd.backends.base import Shared
from rendezvousd.backends.memory import MemoryBackend
from rendezvousd.common.model import WorkerGroupPhase
from rendezvousd.core.assignment import active_round_uid, desired_state
from rendezvousd.core.errors import Refusal
from rendezvousd.core.job import Job
from rendezvousd.core.membership.node import NodeReport, NodeSpec, NodeUid
from rendezvousd.core.persistence.record_reader import load
from rendezvousd.core.persistence.record_writer import dump
from rendezvousd.core.settings import Limits, Timing
from rendezvousd.engine.actor import Engine
from rendezvousd.engine.node_leases import NodeLease
from tests.daemon.transcripts.transcript import Transcript, desired_text, report_text
from tests.support.job_sim import DaemonMessage, FakeNode, job_spec

RUN_ID = "job"
STEP_S = 0.1
SHARED = Shared(daemon_id="cluster", takeover_s=5.0, check_lead=lambda: None, trouble=lambda: "")


class EngineDaemon:
    """One daemon. `etcd` stands for the backend that it shares; without it, its jobs are in its memory alone."""

    def __init__(self, name: str, etcd: MemoryBackend | None, before: EngineDaemon | None) -> None:
        self.name = name
        self.engine = Engine(etcd or MemoryBackend(), Timing(), Limits(), SHARED if etcd is not None else None)
        if before is not None:
            entry = before.engine.job_entries[RUN_ID]
            record, now = dump(entry.job), self.engine.now()
            self.engine.take_over(load(record.head, record.parts, seed=name, now=now), entry.stored, now)
        self._life = asyncio.create_task(self.engine.run())
        self.up = True

    @property
    def job(self) -> Job | None:
        entry = self.engine.job_entries.get(RUN_ID)
        return entry.job if entry is not None else None

    async def die(self) -> None:
        self.up = False
        self._life.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await self._life


class NodeStream:
    """A node's stream to one daemon."""

    stream_no = 1

    def __init__(self, node: FakeNode, daemon: EngineDaemon) -> None:
        self.node, self.daemon = node, daemon
        self.lease: NodeLease | None = None
        self.last: tuple[NodeReport, int] | None = None
        self.observed = 0  # the newest revision that the node has read

    def notify(self) -> None:
        """Do nothing: the story reads the desired state every step."""

    def forget(self) -> None:
        self.last = None

    def refuse(self, text: str, exit_code: int) -> None:
        self.node.refuse()

    def fail(self, text: str, *, passing: bool = False) -> None:
        raise AssertionError(text)


class EngineStory:
    """Nodes a, b, ... of one job, and the daemons behind their --rdzv-endpoint."""

    def __init__(self, transcript: Transcript, nnodes: str, names: str, *, etcd: bool = False) -> None:
        self._transcript = transcript
        self._etcd = MemoryBackend() if etcd else None
        self._began_at = self._now
        self.daemons: list[EngineDaemon] = []
        self.cut_off: set[tuple[str, str]] = set()  # (node, daemon): the network between them is broken
        self.connections: dict[str, NodeStream] = {}
        self.identities = {name: LeaderIdentity() for name in names}
        self.nodes = {
            name: FakeNode(uid=NodeUid(name), name=name, job_spec=job_spec(nnodes), spec=NodeSpec()) for name in names
        }

    @property
    def _now(self) -> float:
        return asyncio.get_running_loop().time()

    @property
    def _time(self) -> float:
        return self._now - self._began_at

    def happens(self, text: str) -> None:
        """Write what happens next."""
        self._transcript.directive(self._time, text)

    def start(self, name: str, after: EngineDaemon | None = None) -> EngineDaemon:
        """Start a daemon. `after`: the leader whose jobs it takes over."""
        daemon = EngineDaemon(name, self._etcd, after)
        self.daemons.append(daemon)
        self._transcript.forget("job")
        return daemon

    async def runs(self, text: str) -> None:
        """Begin with all nodes in round 1."""
        with self._transcript.silence():
            await self.wait(4)
        self._began_at = self._now
        self.happens(text)
        await self.wait(60)

    async def wait(self, seconds: float) -> None:
        """Let time pass in which nodes connect, report and do what they are sent."""
        for _ in range(round(seconds / STEP_S)):
            for node in self.nodes.values():
                self._act(node)
            await asyncio.sleep(STEP_S)
            for daemon in self.daemons:
                if daemon.up and daemon.job is not None:
                    explanation = daemon.engine.explain(daemon.engine.job_entries[RUN_ID])
                    self._transcript.explained(self._time, explanation)

    def store_call(self, name: str, daemon: EngineDaemon, generation: str = "") -> str:
        """Let a worker of this node call the job store. Return the generation of the store."""
        message = self.nodes[name].message
        assert message is not None
        try:
            daemon.engine.check(RUN_ID, message.job_uid, "", generation)
        except Refusal as refusal:
            self._transcript.desired(self._time, "worker", f"{type(refusal).__name__}: {refusal}", daemon.name)
        else:
            self._transcript.desired(self._time, "worker", "done", daemon.name)
        self._transcript.forget("worker")
        return daemon.engine.term

    # ------------------------------------------------------------------------------------------------- one node

    def _act(self, node: FakeNode) -> None:
        connection = self._connection(node)
        if connection is None:
            return
        daemon = connection.daemon
        if daemon.job is not None and node.uid in daemon.job.nodes and connection.last is not None:
            self._receive(node, daemon, daemon.job)
        self._report(node, connection)

    def _receive(self, node: FakeNode, daemon: EngineDaemon, job: Job) -> None:
        now = daemon.engine.now()
        message = DaemonMessage(job.uid, job.watermark, active_round_uid(job), desired_state(job, node.uid, now))
        self._transcript.desired(self._time, node.name, desired_text(message, node.worker_group), daemon.name)
        self.connections[node.name].observed = daemon.engine.job_entries[RUN_ID].revision
        node.receive(message)
        if node.worker_group is None:
            return
        if node.worker_group.phase is WorkerGroupPhase.STARTING:
            node.start()
        elif node.worker_group.phase is WorkerGroupPhase.STOPPING:
            node.stopped()

    def _report(self, node: FakeNode, connection: NodeStream) -> None:
        daemon = connection.daemon
        report = replace(node.state(self._now), uptime_s=0.0, resumed=node.message is not None)
        unchanged = connection.last == (report, connection.observed)
        if connection.lease is not None and unchanged and daemon.engine.heartbeat(connection.lease, connection):
            return
        connection.last = (report, connection.observed)
        self._transcript.reported(self._time, node.name, report_text(report), daemon.name)
        observed = (daemon.engine.term, connection.observed)
        connection.lease = daemon.engine.report(RUN_ID, report, connection, observed)

    def _connection(self, node: FakeNode) -> NodeStream | None:
        """Return the stream of this node. If it is broken, try the daemons in the order of --rdzv-endpoint."""
        connection = self.connections.get(node.name)
        if connection is not None and self._reaches(node, connection.daemon):
            self._accepts(node, connection.daemon)
            return connection
        if connection is not None:
            del self.connections[node.name]
            if connection.daemon.up and connection.lease is not None:
                connection.daemon.engine.stream_ended(connection.lease, connection)
        for daemon in self.daemons:
            if self._reaches(node, daemon) and self._accepts(node, daemon):
                self._transcript.forget(node.name)
                self.connections[node.name] = NodeStream(node, daemon)
                return self.connections[node.name]
        return None

    def _reaches(self, node: FakeNode, daemon: EngineDaemon) -> bool:
        return daemon.up and (node.name, daemon.name) not in self.cut_off

    def _accepts(self, node: FakeNode, daemon: EngineDaemon) -> bool:
        engine = daemon.engine
        up_s = engine.up_s()
        endpoint = Endpoint(daemon.name, 29400)
        why = self.identities[node.name].check(endpoint, engine.daemon_id, up_s, self._now, self._now)
        if why:
            self._transcript.reported(self._time, node.name, f"no connection: {why}", daemon.name)
        return not why
