"""The faults. Each is a scope: it begins when the scope is entered and is repaired when it is left.

A fault yields its target, as text. It raises Missed if there is no target.
"""

from __future__ import annotations

import contextlib
import errno
import os
import random
import resource
import signal
import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, TypeAlias

from tests.chaos.programs import DAEMON_PORT, ChaosLauncher, Program
from tests.chaos.schedule import ScheduledFault

if TYPE_CHECKING:
    import psutil

    from tests.chaos.run import ChaosRun

Fault: TypeAlias = Callable[["ChaosRun", ScheduledFault], AbstractContextManager[str]]

SLOW_S, SLOW_JITTER_S = 0.2, 0.1  # the share of lost packets
FLAP_S = 1.5
IDLE_CONNECTIONS = 5000


class Missed(Exception):
    """There is no target at this moment."""


FAULTS: dict[str, Fault] = {}


def _named(name: str) -> Callable[[Callable[[ChaosRun, ScheduledFault], Iterator[str]]], Fault]:
    def note(body: Callable[[ChaosRun, ScheduledFault], Iterator[str]]) -> Fault:
        FAULTS[name] = contextmanager(body)
        return FAULTS[name]

    return note


def _node(chaos: ChaosRun, scheduled: ScheduledFault) -> ChaosLauncher:
    alive = [launcher for launcher in chaos.launchers if launcher.alive]
    if not alive:
        raise Missed("no launcher lives")
    return alive[int(scheduled.pick * len(alive))]


def _process(chaos: ChaosRun, scheduled: ScheduledFault, kind: str) -> tuple[str, psutil.Process]:
    everywhere = [(node.name, process) for node in chaos.launchers if node.alive for process in node.find(kind)]
    if not everywhere:
        raise Missed(f"there is no {kind}")
    node, process = everywhere[int(scheduled.pick * len(everywhere))]
    chaos.write("struck", kind=kind, node=node, pid=process.pid)
    return f"{kind} {process.pid} on {node}", process


# ------------------------------------------------------------------------------------------------ one process


def _kills(kind: str) -> None:
    @_named(f"kill-{kind}")
    def kill(chaos: ChaosRun, scheduled: ScheduledFault) -> Iterator[str]:
        target, process = _process(chaos, scheduled, kind)
        process.send_signal(signal.SIGKILL)
        yield target


def _stops(
    name: str, kind: str, *, also: Callable[[ChaosRun, ScheduledFault], None] = lambda chaos, scheduled: None
) -> None:
    @_named(name)
    def stop(chaos: ChaosRun, scheduled: ScheduledFault) -> Iterator[str]:
        target, process = _process(chaos, scheduled, kind)
        process.send_signal(signal.SIGSTOP)
        try:
            also(chaos, scheduled)
            yield target
        finally:
            import psutil

            with contextlib.suppress(psutil.NoSuchProcess):
                process.send_signal(signal.SIGCONT)


def _kill_some_worker(chaos: ChaosRun, scheduled: ScheduledFault) -> None:
    """Use the part that does not work at this moment."""
    _, worker = _process(chaos, scheduled, "worker")
    worker.send_signal(signal.SIGKILL)


for _kind in ("worker", "zygote", "spawner", "keeper", "store-server"):
    _kills(_kind)
_stops("stop-worker", "worker")
_stops("stall-worker", "worker")
_stops("stop-zygote", "zygote", also=_kill_some_worker)
_stops("stop-keeper", "keeper")
_stops("stop-store-server", "store-server", also=_kill_some_worker)


@contextmanager
def _killed(program: Program) -> Iterator[str]:
    program.kill()
    yield program.name
    program.start()


@contextmanager
def _stopped(program: Program) -> Iterator[str]:
    program.send(signal.SIGSTOP)
    try:
        yield program.name
    finally:
        program.send(signal.SIGCONT)


@_named("stop-launcher")
def _stop_launcher(chaos: ChaosRun, scheduled: ScheduledFault) -> Iterator[str]:
    with _stopped(_node(chaos, scheduled)) as target:
        yield target


@_named("kill-launcher")
def _kill_launcher(chaos: ChaosRun, scheduled: ScheduledFault) -> Iterator[str]:
    with _killed(_node(chaos, scheduled)) as target:
        yield target


@_named("kill-host")
def _kill_host(chaos: ChaosRun, scheduled: ScheduledFault) -> Iterator[str]:
    """Kill the launcher of the first node, and the daemon with it."""
    with _killed(chaos.launchers[0]) as target:
        yield target


@_named("flap-launcher")
def _flap_launcher(chaos: ChaosRun, scheduled: ScheduledFault) -> Iterator[str]:
    node = _node(chaos, scheduled)
    for _ in range(3):
        node.kill()
        node.start()
        time.sleep(2 * FLAP_S)  # the fault is a node that comes and goes
    yield node.name


# ------------------------------------------------------------------------------------------------ daemons and etcd


@_named("stop-daemon")
def _stop_daemon(chaos: ChaosRun, scheduled: ScheduledFault) -> Iterator[str]:
    with _stopped(chaos.leader()) as target:
        yield target


@_named("kill-daemon")
def _kill_daemon(chaos: ChaosRun, scheduled: ScheduledFault) -> Iterator[str]:
    with _killed(chaos.leader()) as target:
        yield target


@_named("stop-etcd")
def _stop_etcd(chaos: ChaosRun, scheduled: ScheduledFault) -> Iterator[str]:
    with _stopped(chaos.etcd_player()) as target:
        yield target


@_named("kill-etcd")
def _kill_etcd(chaos: ChaosRun, scheduled: ScheduledFault) -> Iterator[str]:
    with _killed(chaos.etcd_player()) as target:
        yield target


# ------------------------------------------------------------------------------------------------ the network


def _of_node(chaos: ChaosRun, scheduled: ScheduledFault) -> Program:
    return chaos.launchers[int(scheduled.pick * len(chaos.launchers))]


def _of_daemon(chaos: ChaosRun, scheduled: ScheduledFault) -> Program:
    return chaos.leader()


def _cables(whose: str, find: Callable[[ChaosRun, ScheduledFault], Program]) -> None:
    @_named(f"pull-{whose}")
    def pull(chaos: ChaosRun, scheduled: ScheduledFault) -> Iterator[str]:
        program = find(chaos, scheduled)
        program.host.pull()
        try:
            yield program.name
        finally:
            program.host.plug()

    for suffix in ("", "-in", "-out"):

        @_named(f"drop-{whose}{suffix}")
        def drop(chaos: ChaosRun, scheduled: ScheduledFault, suffix: str = suffix) -> Iterator[str]:
            program = find(chaos, scheduled)
            program.host.drop("in" if suffix == "-in" else "out" if suffix == "-out" else "both")
            try:
                yield program.name
            finally:
                program.host.mend()

    @_named(f"slow-{whose}")
    def slow(chaos: ChaosRun, scheduled: ScheduledFault) -> Iterator[str]:
        program = find(chaos, scheduled)
        with program.host.slow(SLOW_S, SLOW_JITTER_S, round(scheduled.pick * 1e9)):
            yield program.name


_cables("node", _of_node)
_cables("daemon", _of_daemon)
_cables("leader", lambda chaos, scheduled: chaos.hosting_node())
_cables("etcd", lambda chaos, scheduled: chaos.etcd_player())


@_named("flap-cable")
def _flap_cable(chaos: ChaosRun, scheduled: ScheduledFault) -> Iterator[str]:
    program = _of_node(chaos, scheduled)
    for _ in range(3):
        program.host.pull()
        time.sleep(FLAP_S)  # the fault is this rhythm
        program.host.plug()
        time.sleep(FLAP_S)
    yield program.name


# ------------------------------------------------------------------------------------------------ a daemon that moves


@contextmanager
def _frozen(processes: list[psutil.Process]) -> Iterator[None]:
    import psutil

    def send(number: int) -> None:
        for process in processes:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.send_signal(number)

    send(signal.SIGSTOP)
    try:
        yield
    finally:
        send(signal.SIGCONT)


@_named("kill-leader")
def _kill_leader(chaos: ChaosRun, scheduled: ScheduledFault) -> Iterator[str]:
    with _killed(chaos.hosting_node()) as target:
        yield target


@_named("stop-leader")
def _stop_leader(chaos: ChaosRun, scheduled: ScheduledFault) -> Iterator[str]:
    node = chaos.hosting_node()
    with _frozen(node.find("daemon")), _stopped(node) as target:
        yield target


@_named("kill-leader-daemon")
def _kill_leader_daemon(chaos: ChaosRun, scheduled: ScheduledFault) -> Iterator[str]:
    node = chaos.hosting_node()
    for daemon in node.find("daemon"):
        daemon.kill()
    yield node.name


@_named("stop-leader-daemon")
def _stop_leader_daemon(chaos: ChaosRun, scheduled: ScheduledFault) -> Iterator[str]:
    node = chaos.hosting_node()
    with _frozen(node.find("daemon")):
        yield node.name


@_named("part-leader")
def _part_leader(chaos: ChaosRun, scheduled: ScheduledFault) -> Iterator[str]:
    """The leader reaches the arbiter, and no other node."""
    node = chaos.hosting_node()
    node.host.part([other.host for other in chaos.launchers if other.host != node.host])
    try:
        yield node.name
    finally:
        node.host.mend()


# ------------------------------------------------------------------------------------------------ things run out


@_named("full-disk")
def _full_disk(chaos: ChaosRun, scheduled: ScheduledFault) -> Iterator[str]:
    node = _node(chaos, scheduled)
    ballast = node.logs / "ballast"
    with ballast.open("wb", buffering=0) as file:
        for size in (4096, 1):
            try:
                while True:
                    file.write(b"x" * size)
            except OSError as full:
                if full.errno != errno.ENOSPC:
                    raise
    try:
        _kill_some_worker(chaos, scheduled)
        yield node.name
    finally:
        ballast.unlink()


@contextmanager
def _few_files(program: Program) -> Iterator[str]:
    pid = program.pid
    before = resource.prlimit(pid, resource.RLIMIT_NOFILE)
    used = max(map(int, os.listdir(f"/proc/{pid}/fd")))
    resource.prlimit(pid, resource.RLIMIT_NOFILE, (used + 1, before[1]))
    try:
        yield f"{program.name}, {used + 1} descriptors"
    finally:
        with contextlib.suppress(ProcessLookupError):
            resource.prlimit(pid, resource.RLIMIT_NOFILE, before)


@_named("few-files-launcher")
def _few_files_launcher(chaos: ChaosRun, scheduled: ScheduledFault) -> Iterator[str]:
    with _few_files(_node(chaos, scheduled)) as target:
        _kill_some_worker(chaos, scheduled)
        yield target


@_named("few-files-daemon")
def _few_files_daemon(chaos: ChaosRun, scheduled: ScheduledFault) -> Iterator[str]:
    node = _node(chaos, scheduled)
    with _few_files(chaos.leader()) as target:
        node.kill()
        node.start()  # there is no descriptor for its new connection
        yield target


# ------------------------------------------------------------------------------------------------ strangers

_PHRASES = (
    b"GET / HTTP/1.1\r\nHost: head\r\n\r\n",
    b"POST /rendezvousd.v1.Rendezvous/Join HTTP/1.1\r\nContent-Length: 99999999\r\n\r\n",
    b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + b"\xff" * 64,  # HTTP/2, and then a frame of 16 MB of an unknown type
    b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03",  # TLS
)


@_named("garbage")
def _garbage(chaos: ChaosRun, scheduled: ScheduledFault) -> Iterator[str]:
    """Send the typical input of port scanners, repeatedly."""
    daemon, over = chaos.leader(), threading.Event()
    chance = random.Random(scheduled.pick)

    def babble() -> None:
        while not over.is_set():
            with contextlib.suppress(OSError), socket.socket() as mouth:
                mouth.settimeout(1.0)
                mouth.connect((daemon.host.address, DAEMON_PORT))
                mouth.sendall(chance.choice((*_PHRASES, chance.randbytes(4096))))
                if chance.random() < 0.5:
                    mouth.recv(1024)

    talkers = [
        threading.Thread(target=lambda: chaos.outsider.do(babble), name=f"babble {i}", daemon=True) for i in range(4)
    ]
    for talker in talkers:
        talker.start()
    try:
        yield daemon.name
    finally:
        over.set()
        for talker in talkers:
            talker.join()


@_named("idle-connections")
def _idle_connections(chaos: ChaosRun, scheduled: ScheduledFault) -> Iterator[str]:
    daemon = chaos.leader()
    held: list[socket.socket] = []

    def connect() -> None:
        for _ in range(IDLE_CONNECTIONS):
            held.append(socket.socket())
            held[-1].settimeout(5.0)
            with contextlib.suppress(OSError):
                held[-1].connect((daemon.host.address, DAEMON_PORT))

    try:
        chaos.outsider.do(connect)
        yield f"{daemon.name}, {len(held)} connections"
    finally:
        for each in held:
            each.close()


def small_disk(directory: Path, mib: int) -> None:
    """Mount a file system of `mib` MiB on this directory. Only in a sandbox."""
    from tests.chaos.net import run

    run("mount", "-t", "tmpfs", "-o", f"size={mib}m", "small", str(directory))
