"""One job of a run: its planned nodes, their training, and its checker. Also all jobs of the run together."""

from __future__ import annotations

import random
from typing import TYPE_CHECKING, Any

from tests.sim.world import calm
from tests.sim.world.calls import ExpectedStore, User
from tests.sim.world.checker import LEADER, HistoryChecker
from tests.sim.world.grpc_calls import JOIN, SimStream
from tests.sim.world.machines import Process, World
from tests.sim.world.network import Network
from tests.sim.world.nodes import NodeMachine
from tests.sim.world.plan import Plan
from tests.sim.world.services import PREFIX, SERVICE, is_service, options_of
from tests.sim.world.training import Training, Worker

if TYPE_CHECKING:
    from tests.sim.world.cluster import Cluster

ETCD = "/etcdserverpb."
# For a node that differs from the plan: the option that differs.
KINDS = ("same", "name", "token", "options")


class JobRun:
    def __init__(self, cluster: Cluster, world: World, plan: Plan) -> None:
        self.cluster, self.world, self.plan = cluster, world, plan
        self.run_id = plan.run_id
        self.key = f"/jobs/{plan.run_id}/".encode()
        self.token = plan.wide.token
        self.attempt = 0  # of the submission as a whole
        self.nodes: dict[str, NodeMachine] = {}
        self.contents: dict[
            tuple[str, str], ExpectedStore
        ] = {}  # of the job's store, by job and, without etcd, by daemon
        self._users: dict[Worker, User] = {}
        self.training = Training(world, plan.work_s, plan.stubborn, asks=plan.wide.asks)
        self.checker = HistoryChecker(world, cluster, self)
        self.training.on_start = self._worker_started
        self.training.on_hang = self.checker.worker_hangs
        self.training.on_meet = self.checker.worker_met
        self.training.on_leave = self._worker_left
        self.training.on_train = self.checker.survival.trains
        self.training.on_stop = self._worker_stopped
        self.training.on_end = self._worker_ended
        self.training.on_call = self.checker.stops.called
        self.training.find_store = self._find_store
        for i in range(plan.nodes):
            ahead_s, rate = plan.clocks[i]
            self.add_node(f"{plan.names}{i}", {"ahead_s": ahead_s, "rate": rate})
        self._services = [
            self.add_node(f"{PREFIX}{i}", {"ahead_s": 9.0, "rate": 1.0})
            for i in range(len(plan.wide.service_arrivals_s))
        ]

    def add_node(self, name: str, clock: dict[str, float], kind: str = "same") -> NodeMachine:
        """Add a node. `kind`: the option in which it differs from the plan."""
        cluster = self.cluster
        node = NodeMachine(
            self.world, cluster.net, self.training, self.checker, name, lambda: self._argv(name, kind), **clock
        )
        node.kind = kind
        self.nodes[name] = cluster.nodes[name] = node
        return node

    def token_of(self, node: NodeMachine) -> str:
        if node.kind == "token":
            return "another"
        return f"{self.token}.{self.attempt}" if self.attempt else self.token

    def agrees(self, node: NodeMachine) -> bool:
        """Return whether it has the options of the plan."""
        return node.kind != "options"

    def _argv(self, name: str, kind: str) -> tuple[str, ...]:
        plan, node = self.plan, self.nodes[name]
        token = self.token_of(node)
        conf = [f"join_timeout={plan.wide.join_s:g}", f"grow={plan.grow}"]
        conf += [f"lease={plan.wide.lease_s:g}"] if plan.wide.lease_s else []
        scheduled = plan.wide.scheduled
        conf += [f"submission={token}"] if token and not scheduled else []
        shape = plan.wide.shape
        conf += [f"topology={self.checker.shapes.rack(name)}"] if shape and shape.has_labels else []
        return (
            *([f"SLURM_JOB_ID={token}"] if token and scheduled else []),
            f"--nnodes={plan.size}",
            *(() if is_service(name) else (f"--nproc-per-node={plan.slots}",)),
            *options_of(name, plan),
            f"--max-restarts={plan.max_restarts + (kind == 'options')}",
            f"--rdzv-endpoint={self.cluster.endpoints}",
            f"--rdzv-id={plan.run_id}",
            f"--node-name={self._label(name, kind)}",
            f"--rdzv-conf={','.join(conf)}",
            f"--local-addr={name}",
            f"--shutdown-timeout={plan.grace_s:g}",
            "--start-method=exec",
            *((f"--node-multiple={shape.multiple}",) if shape else ()),
            *((f"--segment-size={shape.segment}",) if shape and shape.segment else ()),
            *(("--on-daemon-loss=stop",) if plan.wide.stop else ()),
            *(("--recovery=inprocess",) if self._survives(name) else ()),
            *(("--late-seats",) if plan.wide.late_seats and self._survives(name) and name[-1] != "3" else ()),
            *(("--rescue",) if self._rescues(name) and not is_service(name) else ()),
            *(("--hang-timeout=1",) if plan.seed % 2 else ()),
            *(("--drain-signals=USR1", f"--drain-grace={plan.wide.grace_s:g}") if plan.wide.grace_s else ()),
        )

    def _survives(self, name: str) -> bool:
        """Return whether the workers of this node can go on in the next round."""
        return random.Random(f"{self.plan.seed} {name} survives").random() < self.plan.wide.survive

    def _rescues(self, name: str) -> bool:
        return random.Random(f"{self.plan.seed} {name} rescues").random() < self.plan.wide.rescue

    def _label(self, name: str, kind: str) -> str:
        return f"{self.plan.names}0" if kind == "name" else name

    @property
    def restarts_max(self) -> int:
        """Return the greatest --max-restarts of any of its nodes."""
        return self.plan.max_restarts + any(node.kind == "options" for node in self.nodes.values())

    def _find_store(self, worker: Worker) -> str:
        host, port = worker.master
        master, net = self.cluster.nodes.get(host), self.cluster.net
        if master is None or net.is_cut(worker.node.name, host) or net.is_cut(host, worker.node.name):
            return ""
        return master.stores.get(port, "")

    def _worker_started(self, worker: Worker) -> None:
        calm.check_restart(self, worker)
        self.checker.worker_started(worker)
        if self.plan.wide.calls and worker.rank == 0:
            self._users[worker] = User(self, worker)

    def _worker_stopped(self, worker: Worker) -> None:
        calm.check_restart(self, worker)
        self.checker.rescues.stopped(worker)

    def _worker_left(self, worker: Worker) -> None:
        self.checker.worker_left(worker)
        self.checker.shapes.went_idle(worker.node)
        self._stop_calls(worker)

    def _worker_ended(self, worker: Worker) -> None:
        self.checker.worker_ended(worker)
        if not worker.waits:
            self.checker.shapes.went_idle(worker.node)
        self._stop_calls(worker)

    def _stop_calls(self, worker: Worker) -> None:
        if (user := self._users.pop(worker, None)) is not None:
            user.end()

    # ----------------------------------------------------------------------------------------------------- the end

    def begin(self) -> None:
        arrivals_s = self.plan.arrivals_s + self.plan.wide.service_arrivals_s
        for at, node in zip(arrivals_s, list(self.nodes.values()), strict=True):
            self.world.after(at, node.boot)

    def fill_up(self) -> None:
        """Start nodes while a job that has not ended has too few."""
        plan = self.plan
        if self.cluster.host in self.nodes and any(node.up for node in self.nodes.values()):
            self.cluster.restart_node(self.nodes[self.cluster.host])  # without it there is no daemon
        for node in self._services:
            if not self.checker.endings and not any(text.startswith("job ") for _, text in node.exits):
                node.boot()
        trainers = [node for node in self.nodes.values() if node not in self._services]
        willing = sum(node.up for node in trainers if node.kind in ("same", "name"))
        needed = plan.min_nodes if plan.wide.shape is None else plan.nodes + 2  # whole segments, whichever have joined
        for i in range(plan.min_nodes + 8):
            if willing >= needed or self.checker.endings:
                break
            name = f"{plan.names}{i}"
            node = self.nodes.get(name) or self.add_node(name, {"ahead_s": 7.0, "rate": 1.0})
            if not node.up and not any(text.startswith("job ") for _, text in node.exits):
                node.boot()
                willing += 1

    def done(self) -> bool:
        up = any(node.up for node in self.nodes.values())
        return self.checker.started > 0 and not up and self._no_node_comes()

    def _no_node_comes(self) -> bool:
        return bool(self.checker.endings) or (self.cluster.peaceful and bool(self.checker.exits))

    def check_end(self, healed_s: float) -> None:
        """Check that the job has ended correctly after the faults stopped."""
        up = [node.uid for node in self.nodes.values() if node.up]
        if up:
            self.world.fail("Liveness", f"{', '.join(up)} still there {healed_s:g} s after the last fault")
        for uid, code, text in self.checker.exits:
            if text.startswith("job failed"):
                self._check_failure(uid, text)
            elif text.startswith("job interrupted"):
                self._check_interruption(uid, text)
            elif not text.startswith(("job succeeded", "job closed", "job drained")):
                self.world.fail("Outcome", f"{uid} exits with {code}: {text}")

    def _check_interruption(self, uid: str, text: str) -> None:
        """Check that a worker has failed in a round whose nodes were being drained."""
        checker = self.checker
        if not any(record.failures and checker.stops.was_drained(record.members) for record in checker.books.values()):
            self.world.fail("Outcome", f"{uid}: {text}, but no worker failed during a drain")

    def _check_failure(self, uid: str, text: str) -> None:
        failures = sum(1 for record in self.checker.books.values() if record.failures) + self.checker.failed_set_ups
        by_worker = (
            ("rank" in text or f"service {SERVICE} on" in text)
            and "rounds in a row" not in text
            and "join timeout" not in text
        )
        if by_worker and failures <= self.plan.max_restarts:
            self.world.fail("Outcome", f"{uid}: {text}, after {failures} rounds with failures")


class Checkers:
    """The checkers of all jobs. Each receives the events of its job."""

    def __init__(self, world: World, jobs: dict[str, JobRun], net: Network) -> None:
        self._world, self._jobs = world, jobs
        net.on_data = self._data
        net.on_over = self._over

    def _data(self, stream: SimStream, way: str, data: bytes) -> None:
        if stream.path == JOIN and not self._world.over:
            _node(stream).checker.data(stream, way, data)
        elif way == "request sent" and stream.path.startswith(ETCD):
            for job in self._jobs.values():
                if job.key in data:
                    job.checker.written(stream.client.process, data)

    def _over(self, stream: SimStream) -> None:
        if stream.path == JOIN:
            _node(stream).checker.stream_over(stream)

    def etcd_wrote(self, key: bytes, value: bytes) -> None:
        for job in self._jobs.values():
            if job.key in key:
                job.checker.etcd_wrote(value)
        if key == LEADER:
            self._world.log(f"{value.decode() or 'no daemon'} leads")

    def stored(self, daemon: Process, job: Any) -> None:
        """A daemon stores a job in its memory."""
        sealed = job.round is not None and job.round.uid == job.watermark.round_uid
        roster = [str(seat.uid) for seat in job.round.members] if sealed else []
        if job.run_id in self._jobs:
            self._jobs[job.run_id].checker.stored(daemon, job.watermark.round_uid, roster)

    def operated(self, what: str, run_id: str, machine: str, daemon: Process) -> None:
        """The daemon has applied a request of an operator. `machine`: for a drain, the node's uid."""
        instances = self._jobs[run_id].checker.instances
        if what == "drain":
            self._jobs[run_id].checker.stops.drained(machine, daemon)
        if what == "remove":
            self.trouble(machine)
            instances.removed(machine)
        elif what == "close":
            instances.closed()

    def trouble(self, machine: str, seconds: float = 0.0) -> None:
        """Note that the connections of a machine may fail until some time from now."""
        for job in self._jobs.values():
            job.checker.trouble(machine, seconds)


def _node(stream: SimStream) -> Any:
    """Return the node that has this stream."""
    assert stream.client.process is not None
    return stream.client.process.owner
