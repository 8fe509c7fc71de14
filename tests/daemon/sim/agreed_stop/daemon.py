"""A daemon with the real core and the real answers, and the connections of the nodes to it."""

from __future__ import annotations

from collections import deque
from collections.abc import Collection
from typing import TYPE_CHECKING

from rdzv.node.agent import step as agents
from rdzv.node.agent.facts import DaemonAway, DesiredStateReceived
from rdzv.node.connection import convert
from rendezvousd.common.model import JobUid
from rendezvousd.core.events import Event, NodeReported
from rendezvousd.core.identity.founding import found
from rendezvousd.core.job import Job
from rendezvousd.core.machine import step
from rendezvousd.core.membership.lease_math import Pace
from rendezvousd.core.membership.node import NodeUid
from rendezvousd.core.persistence.record_reader import load
from rendezvousd.core.persistence.record_writer import dump
from rendezvousd.core.settings import Limits, Timing
from rendezvousd.core.status.explain import explain
from rendezvousd.rpc.convert import read_report
from rendezvousd.rpc.render import SEQ_BYTES, Renderer
from rendezvousd.rpc.spec import Specs, read_spec
from rendezvousd.v1 import rendezvous_pb2 as pb

if TYPE_CHECKING:
    from tests.daemon.sim.agreed_stop.node import Launcher
    from tests.daemon.sim.agreed_stop.world import StopWorld

RUN_ID = "run"
LIMITS = Limits()


def spec(nodes: int, slots: int) -> pb.Spec:
    return pb.Spec(min_nodes=nodes, max_nodes=nodes, max_restarts=3, slots=slots, stop_grace_ms=30_000)


class Daemon:
    """One daemon process. For its Renderer it is the engine, with one job."""

    held_back = is_large = False
    daemon_id = "d"
    shared = None

    def __init__(self, world: StopWorld, job: Job | None, term: str) -> None:
        self._world, self._job, self.term = world, job, term
        self.revision = 0 if job is None else 1000  # more than `running` needs
        self._renderer = Renderer(self)  # type: ignore[arg-type]

    @property
    def job(self) -> Job:
        assert self._job is not None
        return self._job

    @property
    def nodes(self) -> Collection[str]:
        """Return the nodes that this daemon knows."""
        return () if self._job is None else self._job.nodes

    def receive(self, message: pb.NodeReport, specs: Specs) -> None:
        report = read_report(message, specs, LIMITS)
        if self._job is None:
            now = self._world.now
            self._job = found(RUN_ID, report, uid=JobUid(self.term), seed=self.term, now=now, remembers=False)
        self.apply(NodeReported(report))

    def apply(self, event: Event) -> None:
        before, self._job = self._job, step(self.job, event, self._world.now, LIMITS)
        if self._job is not before:
            self.revision += 1
            job = self._job
            if job.round is not None and job.recovering is None and (job.running is None or job.round.number > 1):
                self._world.over = True
            for link in self._world.links:
                link.outdated = True

    def successor(self, term: str, *, remembers: bool) -> Daemon:
        """Return the next daemon, with the record of this one or without."""
        if not remembers or self._job is None:
            return Daemon(self._world, None, term)
        record = dump(self._job)
        return Daemon(self._world, load(record.head, record.parts, seed=term, now=self._world.now), term)

    def message(self, uid: str) -> pb.DesiredState:
        return pb.DesiredState.FromString(self._renderer.desired_state(RUN_ID, NodeUid(uid), bytes(SEQ_BYTES)))

    # ------------------------------------------------------------------------------------------ for the Renderer

    @property
    def job_entries(self) -> dict[str, Daemon]:
        return {} if self._job is None else {RUN_ID: self}

    def check_lead(self) -> None:
        pass

    def waiter(self, run_id: str, uid: NodeUid) -> None:
        pass

    def now(self) -> float:
        return self._world.now

    def up_s(self) -> float:
        return 0.0

    def pace(self, run_id: str) -> Pace:
        return Pace(heartbeat_s=1.0, lease_s=5.0, retry_max_s=1.0)

    def explain(self, job_entry: Daemon) -> str:
        return explain(job_entry.job, self._world.now)

    def write_trouble(self, run_id: str) -> str:
        return ""

    def has_applied(self, run_id: str, uid: NodeUid, revision: int) -> bool:
        return False


class Link:
    """The connection of one node. A message may take any time, and those of one direction keep their order."""

    def __init__(self, world: StopWorld, node: Launcher, wants: pb.Spec) -> None:
        self._world, self._node = world, node
        self._specs = read_spec(wants, Timing(), LIMITS)
        self._identity = convert.LauncherIdentity(run_id=RUN_ID, node_uid=node.name, node_name=node.name, spec=wants)
        self.outdated = False  # the daemon has something new for the node
        self._up: deque[pb.NodeReport] = deque()
        self._down: deque[pb.DesiredState] = deque()

    @property
    def is_busy(self) -> bool:
        return bool(self.outdated or self._up or self._down)

    def turn(self) -> None:
        """Let one message begin its way, or arrive."""
        daemon, node = self._world.daemon, self._node
        if daemon is None or node.dead or not (node.has_news or self.is_busy):
            return
        match int(self._world.chance.random() * 4):
            case 0 if node.has_news:
                node.has_news = False
                report = agents.report(node.agent)
                self._up.append(convert.node_state(self._identity, report, address=node.name, age_ms=lambda _: 0))
            case 1 if self._up:
                daemon.receive(self._up.popleft(), self._specs)
            case 2 if self.outdated:
                self.outdated = False
                self._down.append(daemon.message(node.name))
            case 3 if self._down:
                self._arrive()

    def _arrive(self) -> None:
        desired = convert.desired_state(self._down.popleft(), self._world.now)
        if desired is not None:
            self._node.inbox.append(DesiredStateReceived(desired_state=desired))

    def break_(self) -> None:
        """Lose what is on its way to the daemon, and some of what is on its way to the node."""
        self._up.clear()
        while self._down and self._world.chance.random() < 0.5:
            self._arrive()
        self._down.clear()
        self._node.inbox.append(DaemonAway(text="its daemon was killed"))
        self._node.has_news = True  # the next stream begins with a report
