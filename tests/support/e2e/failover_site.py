"""Several daemons on a real etcd, and their faults."""

from __future__ import annotations

import contextlib
import signal
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import partial

import grpc

from rendezvousd.v1 import rendezvous_pb2 as pb
from tests.support.daemon import DaemonProcess
from tests.support.e2e.harness import JobHarness, ask, until
from tests.support.etcd import EtcdCluster, EtcdMember, etcd


@dataclass
class FailoverSite:
    """Daemons on one etcd, with the harness of a test."""

    jobs: JobHarness
    cluster: EtcdCluster
    stopped_s: float = 0.0  # the least time for which a daemon or member stays stopped
    daemons: list[DaemonProcess] = field(default_factory=list)

    def daemon(self, listen: str = "") -> DaemonProcess:
        options = ("--backend=etcd", f"--etcd-endpoints={','.join(self.cluster.endpoints)}")
        served = self.jobs.daemon(*options, listen=listen)
        self.daemons.append(served)
        return served

    @property
    def endpoint(self) -> str:
        """Return the endpoints of all daemons, as launchers are given them."""
        return ",".join(dict.fromkeys(daemon.endpoint for daemon in self.daemons))

    def running(self) -> list[DaemonProcess]:
        return [daemon for daemon in self.daemons if daemon.process.poll() is None]

    def leader(self, *, other_than: DaemonProcess | None = None) -> DaemonProcess:
        """Return the daemon that leads, when one of those that reply does."""
        candidates = [daemon for daemon in self.running() if daemon is not other_than]
        return until(lambda: next(filter(leads, candidates), None), "a daemon leads")


def leads(daemon: DaemonProcess) -> bool:
    with contextlib.suppress(grpc.RpcError):
        return about(daemon).leads
    return False


def about(daemon: DaemonProcess) -> pb.DaemonView:
    """Return the daemon's own view. Raises grpc.RpcError."""
    request, view = pb.GetDaemonRequest(), pb.DaemonView
    return ask(daemon.endpoint, "GetDaemon", request, view, service="Rendezvous", limit_s=2.0)


@contextlib.contextmanager
def site(jobs: JobHarness, *, members: int = 1, daemons: int = 2, stopped_s: float = 0.0) -> Iterator[FailoverSite]:
    with etcd(jobs.directory, members=members) as cluster:
        it = FailoverSite(jobs, cluster, stopped_s)
        for _ in range(daemons):
            it.daemon()
        if daemons:
            it.leader()
        try:
            yield it
        finally:
            for daemon in it.running():
                daemon.send(signal.SIGCONT)


# ------------------------------------------------------------------------------------------------------- faults

# Each of these is a scope. The fault exists when the scope begins. When the scope ends, it is repaired if possible.


@contextlib.contextmanager
def leader_killed(site: FailoverSite) -> Iterator[None]:
    leader = site.leader()
    leader.process.kill()
    yield
    leader.process.wait()
    site.leader()
    site.daemon(listen=leader.endpoint)


@contextlib.contextmanager
def leader_stopped(site: FailoverSite) -> Iterator[None]:
    """Stop the leader until another daemon leads, and longer. It then continues, and must notice this before it sends
    anything."""
    leader = site.leader()
    leader.send(signal.SIGSTOP)
    until_at = time.monotonic() + site.stopped_s
    try:
        yield
        site.leader(other_than=leader)
        _pass(until_at)
    finally:
        leader.send(signal.SIGCONT)
    until(lambda: not leads(leader), "the old leader has noticed")


@contextlib.contextmanager
def all_daemons_killed(site: FailoverSite) -> Iterator[None]:
    killed = site.running()
    for daemon in killed:
        daemon.process.kill()
    for daemon in killed:
        daemon.process.wait()
    yield
    for daemon in killed:
        site.daemon(listen=daemon.endpoint)
    site.leader()


@contextlib.contextmanager
def all_daemons_stopped(site: FailoverSite) -> Iterator[None]:
    """Wait until the leader's lease has expired."""
    stopped = site.running()
    for daemon in stopped:
        daemon.send(signal.SIGSTOP)
    until_at = time.monotonic() + site.stopped_s
    try:
        yield
        until(partial(_leaderless, site), "etcd has ended the leader's lease")
        _pass(until_at)
    finally:
        for daemon in stopped:
            daemon.send(signal.SIGCONT)
    site.leader()


def _pass(until_at: float) -> None:
    """Wait until the end of a pause that the test is about."""
    time.sleep(max(0.0, until_at - time.monotonic()))


def _leaderless(site: FailoverSite) -> bool:
    found = site.cluster.members[0].ask("kv/range", key="L3JlbmRlenZvdXNkL2xlYWRlcg==")  # /rendezvousd/leader
    return "kvs" not in found


@contextlib.contextmanager
def _without(site: FailoverSite, gone: list[EtcdMember]) -> Iterator[None]:
    for member in gone:
        member.kill()
    yield
    for member in gone:
        member.start()
    until(lambda: all(member.answers() for member in gone), "all members are back")
    site.leader()


@contextlib.contextmanager
def etcd_member_killed(site: FailoverSite) -> Iterator[None]:
    leader = site.cluster.leader()
    others = [member for member in site.cluster.members if member is not leader]
    with _without(site, others[:1] or [leader]):
        yield


@contextlib.contextmanager
def etcd_leader_killed(site: FailoverSite) -> Iterator[None]:
    with _without(site, [site.cluster.leader()]):
        yield


@contextlib.contextmanager
def _frozen(site: FailoverSite, members: list[EtcdMember]) -> Iterator[float]:
    """Stop them. Yield the earliest time at which they may continue."""
    for member in members:
        member.freeze()
    try:
        yield time.monotonic() + site.stopped_s
    finally:
        for member in members:
            member.thaw()


@contextlib.contextmanager
def etcd_member_stopped(site: FailoverSite) -> Iterator[None]:
    leader = site.cluster.leader()
    with _frozen(site, [member for member in site.cluster.members if member is not leader][:1]) as until_at:
        yield
        site.leader()
        _pass(until_at)


@contextlib.contextmanager
def etcd_leader_stopped(site: FailoverSite) -> Iterator[None]:
    with _frozen(site, [site.cluster.leader()]) as until_at:
        yield
        site.leader()
        _pass(until_at)


@contextlib.contextmanager
def quorum_stopped(site: FailoverSite) -> Iterator[None]:
    """Wait until no daemon leads, because the leader's lease has expired."""
    with _frozen(site, site.cluster.members[:2]) as until_at:
        yield
        until(lambda: not any(map(leads, site.running())), "no daemon leads without etcd")
        _pass(until_at)
    site.leader()


@contextlib.contextmanager
def quorum_lost(site: FailoverSite) -> Iterator[None]:
    """Wait until the daemons report it."""
    with _without(site, site.cluster.members[:2]):
        yield
        reported = partial(_explains, site, "no quorum")
        until(
            reported, "a daemon reports that etcd has no quorum", detail=lambda: str(list(map(about, site.running())))
        )


def _explains(site: FailoverSite, text: str) -> bool:
    return any(text in about(daemon).explain for daemon in site.running())
