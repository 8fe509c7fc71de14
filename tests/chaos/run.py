"""One run: two jobs train on the same three nodes while faults happen on every part of them. Workers of the second job
survive the end of a round. The histories are on disk."""

from __future__ import annotations

import contextlib
import math
import os
import shutil
import signal
import time
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path

import grpc
import psutil

from rdzv.net.arbiters import parse_place
from rdzv.net.resolver import Resolver
from rendezvousd.v1 import rendezvous_pb2 as pb
from tests.chaos import faults, net
from tests.chaos.job import MIN_NODES, NODES, ChaosJob
from tests.chaos.programs import (
    DAEMON_PORT,
    ETCD_DATA,
    ETCD_PORT,
    SURVIVING,
    TRAINING,
    ChaosLauncher,
    Program,
    daemon_on,
    etcd_on,
    wait_until,
)
from tests.chaos.schedule import WHOLE_S, Backend, ScheduleEntry

NUMBERS = {"n0": 2, "n1": 3, "n2": 4, "head1": 11, "head2": 12, "etcd": 20, "outsider": 30}
FORM_S = 180.0  # for the first round; twelve processes import torch at the same time
END_S = 120.0  # from the last step to the exit of the last launcher
MOVE_S = 15.0  # until the daemon of another node leads
SETTLED_S = 10.0  # after this time a process has the memory that it needs
DAEMON_OPTIONS = ("--growth-backoff-window=0",)


class RunFailed(Exception):
    """The run cannot continue. Its history is kept."""


@dataclass
class ProcessUsage:
    """The resources of a process: soon after its start, and later."""

    name: str
    incarnation: int
    pid: int
    age_s: float
    rss_mib: tuple[float, float]
    pss_mib: tuple[float, float]
    files: tuple[int, int]


@dataclass
class _Sample:
    pid: int
    at: float
    rss_mib: float
    pss_mib: float
    files: int


def _sample(pid: int) -> _Sample:
    process = psutil.Process(pid)
    memory = process.memory_full_info()
    return _Sample(pid, time.monotonic(), memory.rss / 2**20, memory.pss / 2**20, process.num_fds())


@dataclass
class ChaosRun:
    """One run. It needs its own sandbox, because names of hosts are used once."""

    directory: Path
    backend: Backend
    seed: int
    daemons: list[Program] = field(default_factory=list)
    etcd: Program | None = None
    usage: list[ProcessUsage] = field(default_factory=list)

    def __post_init__(self) -> None:
        late = ["--late-seats"] * (self.seed % 2)
        self.jobs = (
            ChaosJob("chaos", self.directory, TRAINING),
            ChaosJob("surviving", self.directory / "surviving", SURVIVING, ["--recovery=inprocess", *late]),
        )
        if self.backend.startswith("moving"):  # faults aim at the leader of one job
            self.jobs = self.jobs[1:]
        self._resolver: Resolver | None = None
        self._settled: dict[tuple[str, int], _Sample] = {}
        self._fault = self._happened = 0

    @property
    def launchers(self) -> list[ChaosLauncher]:
        return [launcher for job in self.jobs for launcher in job.launchers]

    # ------------------------------------------------------------------------------------------- the whole of it

    def play(self, entries: Iterator[ScheduleEntry], until: float = math.inf, most: float = math.inf) -> None:
        """Run until the steps or the time (CLOCK_MONOTONIC) are over, or `most` faults have happened.
        Raises RunFailed, NotReady."""
        try:
            self._set_up()
            for entry in entries:
                self._turn(entry)
                if time.monotonic() >= until or self._happened >= most:
                    break
            self._note_usage()
            self._finish()
        finally:
            self._clear()
            for job in self.jobs:
                job.note_reference()

    def _set_up(self) -> None:
        self.write("game", seed=self.seed, backend=self.backend, nodes=NODES, min_nodes=MIN_NODES)
        hosts = net.build(NUMBERS)
        self.outsider = hosts["outsider"]
        if self.backend.endswith("etcd"):
            self.etcd = etcd_on(hosts["etcd"], self.directory)
            self.etcd.start()
            self.etcd.await_port(ETCD_PORT)
        heads = {
            "memory": ["head1"],
            "etcd": ["head1", "head2"],
        }.get(self.backend, [])
        for name in heads:
            daemon = daemon_on(hosts[name], self.directory, None if self.etcd is None else self.etcd.host)
            daemon.command += DAEMON_OPTIONS
            daemon.start()
            daemon.await_port(DAEMON_PORT)
            self.daemons.append(daemon)
        for number, job in enumerate(self.jobs):
            endpoints = [f"{hosts[name].address}:{DAEMON_PORT}" for name in heads]
            hosted = f"{hosts['n0'].address}:{DAEMON_PORT + number}"  # such a daemon serves one job
            if self.backend.startswith("moving"):
                hosted = (
                    f"etcd://{hosts['etcd'].address}:{ETCD_PORT}" if self.etcd else f"file://{self.directory}/folder"
                )
                self._resolver = Resolver(parse_place(hosted), job.run_id)
            job.start([hosts[name] for name in NODES], ",".join(endpoints) or hosted, ",trust_folder=1")
        if not self._are_whole_within(FORM_S, since=0.0):
            raise RunFailed("no first world")
        self._note_time_spent()

    def write(self, event: str, **more: object) -> None:
        """Add an event to the history of each job."""
        for job in self.jobs:
            job.write(event, **more)

    def _turn(self, entry: ScheduleEntry) -> None:
        # Training needs no daemon, so it can be whole while the election after the last fault is still open.
        if entry.required and self.daemons and not wait_until(self._serving, WHOLE_S):
            raise RunFailed(f"no daemon leads {WHOLE_S:.0f} s after fault {self._fault}")
        time.sleep(entry.pause_s)  # the schedule defines when faults begin and end
        ids = []
        with ExitStack() as healing:
            ends: list[tuple[float, int]] = []
            for index, scheduled in enumerate(entry.scheduled_faults):
                if index:
                    time.sleep(entry.apart_s)
                self._fault += 1
                scope = ExitStack()
                began_at = time.monotonic()
                more = {"kind": scheduled.kind.name, "pause_s": scheduled.kind.pause_s, "whole_s": WHOLE_S}
                more |= {"charged": scheduled.kind.charged, "together": len(entry.scheduled_faults) > 1}
                try:
                    target = scope.enter_context(faults.FAULTS[scheduled.kind.name](self, scheduled))
                except faults.Missed as missed:
                    if entry.required:
                        raise RunFailed(f"{scheduled.kind.name} did not happen: {missed}") from missed
                    print(f"  {scheduled.kind.name}: missed, {missed}", flush=True)
                    continue
                self.write("fault", fault=self._fault, at=began_at, target=target, hold_s=scheduled.hold_s, **more)
                ids.append(self._fault)
                self._happened += 1
                ends.append((began_at + scheduled.hold_s, self._fault))
                healing.callback(self.write, "healed", fault=self._fault)
                healing.push(scope)  # left before that is reported
                print(f"  {time.monotonic():.1f} {scheduled.kind.name}: {target}, {scheduled.hold_s:.1f} s", flush=True)
            if not ends:
                return
            time.sleep(max(0.0, max(at for at, _ in ends) - time.monotonic()))
        healed_at = time.monotonic()
        whole = self._are_whole_within(WHOLE_S, since=healed_at)
        for fault in ids:
            orphans = [pid for node in self.launchers for i in range(1, node.incarnation) for pid in node.remains(i)]
            self.write("orphans", fault=fault, pids=orphans)
        if not whole:
            raise RunFailed(f"no world of all nodes within {WHOLE_S:.0f} s of the end of fault {ids}")
        for fault in ids:
            self.write("whole", fault=fault)
        print(f"    all train again after {time.monotonic() - healed_at:.1f} s", flush=True)
        self._note_settled()
        self._note_time_spent()

    def _finish(self) -> None:
        for job in self.jobs:
            job.finish()
        if not wait_until(lambda: all(job.has_ended for job in self.jobs), END_S):
            raise RunFailed(f"launchers have not ended within {END_S:.0f} s")

    def _clear(self) -> None:
        """Record the processes that are still alive at the end, and end them."""
        ended = [job for job in self.jobs if job.has_ended]
        for program in [*self.launchers, *self.daemons, *([] if self.etcd is None else [self.etcd])]:
            if program.alive:
                program.kill()
        shutil.rmtree(self.directory / ETCD_DATA, ignore_errors=True)  # etcd reserves 128 MB
        for job in ended:
            job.note_left()

    # ------------------------------------------------------------------------------------------- who is who

    def leader(self) -> Program:
        """Return the daemon that serves."""
        serving = self._serving()
        if not serving:
            raise faults.Missed("no daemon leads")
        return serving[0]

    def hosting_node(self) -> ChaosLauncher:
        """Return the launcher whose daemon leads, if the daemon moves."""
        found = []

        def leads() -> bool:
            with contextlib.suppress(OSError, grpc.RpcError):
                leader = self._resolver.leader()
                with grpc.insecure_channel(str(leader)) as channel:
                    call = channel.unary_unary("/rendezvousd.v1.Rendezvous/GetDaemon")
                    view = pb.DaemonView.FromString(call(b"", timeout=1.0, metadata=self._resolver.metadata()))
                found.extend(it for it in self.launchers if view.leads and it.alive and it.name == view.hosted_by)
            return bool(found)

        if not wait_until(leads, MOVE_S):
            raise faults.Missed("no daemon leads")
        return found[0]

    def _serving(self) -> list[Program]:
        return [daemon for daemon in self.daemons if daemon.alive and (len(self.daemons) == 1 or _serves(daemon))]

    def etcd_player(self) -> Program:
        assert self.etcd is not None
        return self.etcd

    def _are_whole_within(self, seconds: float, since: float) -> bool:
        return wait_until(lambda: all(job.is_whole(since) for job in self.jobs), seconds)

    # ------------------------------------------------------------------------------------------- what it uses

    def _note_time_spent(self) -> None:
        """Record what the daemon says that the time of each job was spent on, if one serves."""
        with contextlib.suppress(faults.Missed):
            leader = self.leader()
            record = f"{leader.name} {leader.incarnation}" if self.backend == "memory" else "etcd"
            for job in self.jobs:
                job.note_time_spent(f"{leader.host.address}:{DAEMON_PORT}", record)

    def _long_lived(self) -> Iterator[tuple[str, int, int]]:
        for program in (*self.daemons, *self.launchers, *([] if self.etcd is None else [self.etcd])):
            if program.alive:
                yield program.name, program.incarnation, program.pid
        for launcher in self.launchers:
            for kind in ("keeper", "spawner", "zygote", "store-server"):
                for process in launcher.find(kind):
                    yield f"{kind} of {launcher.name}", process.pid, process.pid

    def _note_settled(self) -> None:
        for name, incarnation, pid in self._long_lived():
            with contextlib.suppress(psutil.Error):
                age_s = time.time() - psutil.Process(pid).create_time()
                if age_s > SETTLED_S and (name, incarnation) not in self._settled:
                    self._settled[name, incarnation] = _sample(pid)

    def _note_usage(self) -> None:
        for name, incarnation, pid in self._long_lived():
            first = self._settled.get((name, incarnation))
            if first is None:
                continue
            with contextlib.suppress(psutil.Error):
                now = _sample(pid)
                self.usage.append(ProcessUsage(
                    name, incarnation, pid, now.at - first.at,
                    (first.rss_mib, now.rss_mib), (first.pss_mib, now.pss_mib), (first.files, now.files),
                ))  # fmt: skip


def _serves(daemon: Program) -> bool:
    """Return whether its health service reports that it serves."""
    from grpc_health.v1 import health_pb2, health_pb2_grpc

    with grpc.insecure_channel(f"{daemon.host.address}:{DAEMON_PORT}") as channel:
        try:
            stub = health_pb2_grpc.HealthStub(channel)
            answer = stub.Check(health_pb2.HealthCheckRequest(), timeout=3.0)
        except grpc.RpcError:
            return False
        return bool(answer.status == health_pb2.HealthCheckResponse.SERVING)


def end_quietly() -> None:
    """Let SIGINT and SIGTERM end the run through its `finally` clauses."""
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.default_int_handler)
    os.environ.setdefault("GRPC_VERBOSITY", "ERROR")
