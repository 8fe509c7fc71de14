"""Clusters in which the daemon moves between the nodes, with a simulated etcd or a simulated folder as the arbiter.

They run the plans of other clusters. Faults of a daemon hit the one that leads at that moment.
"""

from __future__ import annotations

import asyncio
import contextlib
from dataclasses import replace
from types import SimpleNamespace
from unittest import mock

from rdzv.net.resolver import Resolver
from rdzv.node.connection import leader_watch
from rdzv.node.connection.leader_watch import LeaderWatch
from rdzv.node.hosting import moving
from rdzv.node.launcher import hosted, launcher
from rendezvousd.backends import baton, folder_state
from rendezvousd.common.hints import Hint, etcd_prefix, parse_hint
from rendezvousd.etcd_pb import etcd_pb2
from rendezvousd.leader import leadership, tenure
from rendezvousd.leader.folder_arbiter import FolderArbiter
from tests.daemon.sim.baton.files import FileServer, SimFiles
from tests.sim.world import cluster as clusters
from tests.sim.world import nodes
from tests.sim.world.daemons import PORT
from tests.sim.world.faults import NOTICED_S
from tests.sim.world.hosting import HostedDaemon, SimOwnDaemon
from tests.sim.world.wide import plan as any_plan

FOLDER_TROUBLE = 0.03  # of its calls, during what the plan calls trouble with etcd


class MovingCluster(clusters.Cluster):
    """The folder stands in for etcd: the checker receives what is written there."""

    def __init__(self, plan, arbiter):
        super().__init__(plan)
        self.has_folder = arbiter == "folder"
        self.folder = _Folder(self)
        self.job.checker.survival.lease_max_s = 17.5 if self.has_folder else 15.5
        self.endpoints = "file:///folder" if self.has_folder else f"etcd://{','.join(self.etcd.members)}"
        self.job.training.opaque = plan.wide.opaque
        self.daemons = _Leaders(self, self.daemons)

    def _befall(self, fault):
        host = self.daemons[""].machine
        guests = [name for name in self.nodes if name != host]
        if fault.what in ("daemon-cut", "daemon-slow", "host-apart"):
            self.checker.trouble(host, fault.for_s)
        if fault.what == "unreachable":  # either may host the daemon
            self.checker.trouble(fault.who, fault.for_s + NOTICED_S)
            self.checker.trouble(fault.other, fault.for_s + NOTICED_S)
        match fault.what:
            case "daemon-power" | "host-kill" | "host-power":
                super()._befall(replace(fault, what=fault.what.partition("-")[2], who=host))
            case "slow-sync":
                self.folder.sync_s = float(fault.number)
            case "guests-power":
                for guest in guests:
                    super()._befall(replace(fault, what="power", who=guest))
            case "host-apart":  # it still reaches the arbiter
                for guest in guests:
                    super()._befall(replace(fault, what="cut", who=guest, other="d0"))
            case "cut" | "one-way" | "reset" if fault.who == host:
                pass  # a host always reaches itself
            case _:
                super()._befall(fault)

    def daemon_of(self, node):
        if node.daemon is None:
            node.daemon = HostedDaemon(
                self.world, self.net, self.checker, f"d-{node.name}", (), machine=node.name, **node.clock
            )
        return node.daemon

    def hint(self):
        if self.has_folder:
            return self.folder.hint
        found = self.etcd.kvs.get(f"{etcd_prefix('/rendezvousd', self.plan.run_id)}/hint".encode())
        return Hint() if found is None else parse_hint(found.value.decode())

    def call(self, name):
        """Replaces the resolver's."""
        base = etcd_prefix("/rendezvousd", self.plan.run_id)
        if self.net.is_cut(nodes.current_node().name, "e0"):
            raise OSError("the arbiter does not answer")
        if self.has_folder:
            self.folder.calls_of_nodes.append(name)
        elif (hint := self.etcd.kvs.get(f"{base}/hint".encode())) is not None:
            put = etcd_pb2.PutRequest(key=f"{base}/calls/{name}".encode(), lease=hint.lease)
            self.etcd._txn(etcd_pb2.TxnRequest(success=[etcd_pb2.RequestOp(put=put)]))

    async def look(self):
        """Replaces the resolver."""
        await asyncio.sleep(self.world.current.chance.uniform(0.001, 0.02))
        if self.net.is_cut(nodes.current_node().name, "e0") or self.world.now < self.etcd.leaderless_until:
            await asyncio.sleep(1.0)
            raise OSError("the arbiter does not answer")
        return self.hint()


class _Leaders(dict):
    """Each name of a daemon stands for the one that leads."""

    def __init__(self, cluster, names):
        super().__init__(dict.fromkeys(names))
        self._cluster = cluster

    def __getitem__(self, name):
        cluster = self._cluster
        host = cluster.hint().address.partition(":")[0]
        return cluster.daemon_of(cluster.nodes.get(host) or next(iter(cluster.nodes.values())))

    def values(self):
        return [node.daemon for node in self._cluster.nodes.values() if node.daemon is not None]


class _Folder(FileServer):
    def __init__(self, cluster):
        super().__init__(cluster.world.random("folder"), pause_s=6.0)
        self._cluster = cluster
        self.on_move = self._moved

    def now(self):
        return self._cluster.world.now

    def happens(self):
        etcd = self._cluster.etcd
        self.trouble = FOLDER_TROUBLE * (self.now() < max(etcd.late_until, etcd.leaderless_until, etcd.full_until))
        return super().happens()

    def _moved(self):
        self._cluster.job.checker.etcd_wrote(self.data.get(baton.newest(self.batons[-1:]).state, b""))


class _Files(SimFiles):
    def __init__(self, cluster):
        super().__init__(cluster.folder)
        self._cluster, self._process = cluster, cluster.world.current

    async def _call(self, lane, effect):
        while self._cluster.net.is_cut(self._process.machine, "e0"):  # noqa: ASYNC110 -- as a hard mount does
            await asyncio.sleep(0.2)
        return await super()._call(lane, effect)

    async def write(self, name, data):
        self._cluster.job.checker.written(self._process, data)
        await super().write(name, data)


class _OwnDaemon(SimOwnDaemon):
    def __init__(self, start, listen, options, log, on_end):
        node = nodes.current_node()
        node.checker.cluster.daemon_of(node).kill()  # as the launcher stops its last helper
        super().__init__(start, [replace(it, port=PORT) for it in listen], options, log)
        self._on_end = on_end

    def _process_ended(self):
        super()._process_ended()
        self._launcher.post(self._on_end)


def _launcher(options, *arguments):
    meeting = moving.Meeting(
        arbiter=options.arbiter,
        run_id=options.run_id,
        node_name=options.node_name,
        max_nodes=options.max_nodes,
        ttl_s=5.0 if str(options.arbiter).startswith("file") else 2.0,
        address=options.local_addr,
        may_host=True,
    )
    return launcher.Launcher(options, *arguments, meeting)


def _watch(meeting, on_later_round):
    cluster, resolver = nodes.current_node().checker.cluster, Resolver(meeting.arbiter, meeting.run_id)
    resolver.call = cluster.call
    return LeaderWatch(resolver, meeting.node_name, meeting.max_nodes, on_later_round, cluster.look)


async def _is_refused(address):
    process = nodes._worlds[-1].current
    net = process.owner.net
    host = address.partition(":")[0]
    if host in net.off or net.is_cut(process.machine, host) or net.is_cut(host, process.machine):
        return False
    return address not in net.listeners


async def _open_folder(config, waits):
    process = nodes._worlds[-1].current
    cluster = process.owner.checker._jobs[config.only_job].cluster
    return FolderArbiter(_Files(cluster), "id", config.folder_ttl_s, process.clock)


def plan(seed):
    """Return the plan of a seed, for one job whose nodes all have their own names."""
    found = any_plan(seed, None)
    wide = replace(
        found.wide, hosted=False, beside=None, settles_s=(), operations_max=0, calls=False, opaque=seed % 2 == 1
    )
    faults = tuple(it for it in found.faults if it.what not in ("newcomer",))
    return replace(found, members=found.members or 1, wide=wide, faults=faults)


def run(seed, arbiter, faults=None):
    """Run the plan of a seed with "etcd" or "folder", and return the result. `faults` replace those of the plan."""
    return carry_out(plan(seed) if faults is None else replace(plan(seed), faults=faults), arbiter)


def carry_out(its_plan, arbiter):
    def chance():
        return nodes._worlds[-1].current.chance

    random = SimpleNamespace(random=lambda: chance().random())
    secrets = SimpleNamespace(token_hex=lambda size: f"{chance().getrandbits(8 * size):0{2 * size}x}")
    patches = [
        (clusters, "Cluster", lambda it: MovingCluster(it, arbiter)),
        (nodes, "Launcher", _launcher),
        (hosted, "watch_leader", _watch),
        (moving, "OwnDaemon", _OwnDaemon),
        (leader_watch, "run_blocking", nodes.run_blocking),
        (leadership, "FolderArbiter", SimpleNamespace(open=_open_folder)),
        (tenure, "is_refused", _is_refused),
        (tenure, "time", SimpleNamespace(time=lambda: nodes._worlds[-1].now)),
        *((module, "random", random) for module in (moving, leader_watch)),
        *((module, "secrets", secrets) for module in (tenure, baton, folder_state)),
    ]
    with contextlib.ExitStack() as stack:
        for patch in patches:
            stack.enter_context(mock.patch.object(*patch))
        return clusters.carry_out(its_plan)
