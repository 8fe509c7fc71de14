"""No single process whose death ends a job: the tests kill and stop daemons and members of etcd in each phase of a job.

`.ci/run hunt` runs every fault in every phase, and the slow cases of a stop then last for 30 s.
"""

from __future__ import annotations

import contextlib
import os
import signal
from collections.abc import Callable, Iterator

import grpc
import pytest
from grpc_health.v1 import health_pb2

from tests.support import needs
from tests.support.e2e import failover_site as sites
from tests.support.e2e.failover_site import FailoverSite, about, leads, site
from tests.support.e2e.harness import ALL_AT_FIRST, JobHarness, LauncherProcess, until
from tests.support.e2e.history import check, rounds
from tests.support.slow import sample

pytestmark = pytest.mark.torch(False)

Fault = Callable[[FailoverSite], contextlib.AbstractContextManager[None]]

OF_DAEMONS: list[Fault] = [
    sites.leader_killed,
    sites.leader_stopped,
    sites.all_daemons_killed,
    sites.all_daemons_stopped,
]
OF_ETCD: list[Fault] = [
    sites.etcd_member_killed,
    sites.etcd_member_stopped,
    sites.etcd_leader_killed,
    sites.etcd_leader_stopped,
    sites.quorum_lost,
    sites.quorum_stopped,
]
PHASES = ("gathering", "running", "worker dies", "node dies", "ending")
QUICK = (
    "leader_killed-gathering",
    "leader_stopped-node dies",
    "all_daemons_killed-worker dies",
    "quorum_lost-worker dies",
)
PAIRS = {f"{fault.__name__}-{phase}": (fault, phase) for fault in [*OF_DAEMONS, *OF_ETCD] for phase in PHASES}
CASES = [
    *(pytest.param(*PAIRS[name], 0.0, id=name) for name in QUICK),
    *(
        pytest.param(*PAIRS[name], 30.0, id=name, marks=pytest.mark.slow)
        for name in sample((name for name in PAIRS if name not in QUICK), 10)
    ),
]


@pytest.mark.parametrize(("fault", "phase", "stopped_s"), CASES)
def test_the_job_continues_with_no_more_rounds_than_necessary(
    jobs: JobHarness, fault: Fault, phase: str, stopped_s: float
) -> None:
    with site(jobs, members=3 if fault in OF_ETCD else 1, stopped_s=stopped_s) as at:
        formed, codes = STORIES[phase](at, fault)
        assert [node.ends() for node in jobs.launchers] == codes
    check(jobs.progress())
    assert len(rounds(jobs.progress())) == formed, "rounds were formed without a reason"


def launch(at: FailoverSite, name: str, nnodes: str = "2", *, restarts: int = 1) -> LauncherProcess:
    return at.jobs.launch(name, nnodes, restarts=restarts, endpoint=at.endpoint, conf=ALL_AT_FIRST)


def gathering(at: FailoverSite, fault: Fault) -> tuple[int, list[int]]:
    """One node waits for the other at the time of the fault."""
    launch(at, "a").prints("waiting: 1 of 2 nodes")
    with fault(at):
        launch(at, "b")
    at.jobs.world(2)
    at.jobs.order("finish")
    return 1, [0, 0]


def running(at: FailoverSite, fault: Fault) -> tuple[int, list[int]]:
    """The workers notice nothing."""
    launch(at, "a"), launch(at, "b")
    world = at.jobs.world(2)
    with fault(at):
        at.jobs.goes_on(world)
    at.jobs.goes_on(world)
    at.jobs.order("finish")
    return 1, [0, 0]


def worker_dies(at: FailoverSite, fault: Fault) -> tuple[int, list[int]]:
    """A worker fails at the same time. The launcher reports it when it can."""
    launch(at, "a"), launch(at, "b")
    world = at.jobs.world(2)
    os.kill(world.pids[0], signal.SIGKILL)
    with fault(at):
        pass
    again = at.jobs.world(2, after=world)
    assert (again.restart, set(again.nodes)) == (1, {"a", "b"})
    at.jobs.order("finish")
    return 2, [0, 0]


def node_dies(at: FailoverSite, fault: Fault) -> tuple[int, list[int]]:
    """A node dies at the same time. This uses no restart."""
    launch(at, "a", "1:2", restarts=0)
    leaving_for_good = launch(at, "b", "1:2", restarts=0)
    world = at.jobs.world(2)
    leaving_for_good.kill()
    with fault(at):
        pass
    again = at.jobs.world(1, after=world)
    assert (again.restart, again.nodes) == (0, ("a",))
    at.jobs.order("finish")
    return 2, [0, -signal.SIGKILL]


def ending(at: FailoverSite, fault: Fault) -> tuple[int, list[int]]:
    """The workers of one node have succeeded at the time of the fault, and the others succeed afterwards."""
    launch(at, "a"), launch(at, "b")
    at.jobs.world(2)
    at.jobs.order("finish-a")
    until(lambda: at.jobs.progress(event="end", node="a"), "a's worker has ended")
    with fault(at):
        pass
    at.jobs.order("finish-b")
    return 1, [0, 0]


STORIES = {
    "gathering": gathering,
    "running": running,
    "worker dies": worker_dies,
    "node dies": node_dies,
    "ending": ending,
}


@pytest.mark.torch(True)
@pytest.mark.slow
def test_a_counter_in_the_job_store_counts_once_with_every_leader(jobs: JobHarness) -> None:
    with site(jobs) as at:
        for name in ("a", "b"):
            jobs.launch(name, "2", restarts=1, endpoint=at.endpoint, worker=("-m", "tests.support.e2e.workers.counter"))
        world = jobs.world(2)
        for fault in (sites.leader_killed, sites.leader_stopped):
            with fault(at):
                jobs.goes_on(world)
        os.kill(world.pids[0], signal.SIGKILL)
        jobs.world(2, after=world)
        jobs.order("finish")
        assert [node.ends() for node in jobs.launchers] == [0, 0]
    counted = jobs.progress(event="counted")
    counts = sorted(event["count"] for event in counted)
    assert len(set(counts)) == len(counts)
    # A worker that was stopped while it counted may have been counted, at most once.
    cut_short = len(jobs.progress(event="counts")) - len(counts)
    assert len(counts) <= counts[-1] <= len(counts) + cut_short
    assert all(event["current"] for event in counted if event["round"] == max(e["round"] for e in counted))


@pytest.mark.smoke
def test_a_standby_names_the_leader_and_a_launcher_finds_it(jobs: JobHarness) -> None:
    with site(jobs) as at:
        leader = at.leader()
        (standby,) = [daemon for daemon in at.daemons if daemon is not leader]
        until(lambda: about(standby).leader, "the standby knows who leads")
        view = about(standby)
        assert (view.leads, view.leader, view.backend) == (False, leader.endpoint, "etcd")
        assert view.explain == f"the daemon at {leader.endpoint} leads"
        assert about(leader).daemon_id == view.daemon_id
        node = jobs.launch("a", endpoint=f"{standby.endpoint},{leader.endpoint}")
        jobs.world(1)
        jobs.order("finish")
        assert node.ends() == 0


def test_a_standby_is_alive_and_does_not_serve(jobs: JobHarness) -> None:
    """Load balancers choose a daemon by its readiness, and orchestrators restart it by its liveness."""
    with site(jobs) as at:
        leader = at.leader()
        (standby,) = [daemon for daemon in at.daemons if daemon is not leader]
        until(lambda: about(standby).leader, "the standby knows who leads")
        wanted = dict.fromkeys(
            ("", "rendezvousd.v1.Rendezvous", "rendezvousd.v1.Operator", "rendezvousd.v1.Store"), leader
        )
        for service, serving in wanted.items():
            for daemon in (leader, standby):
                assert healthy(daemon.endpoint, service) == (daemon is serving), service
        assert healthy(leader.endpoint, "liveness")
        assert healthy(standby.endpoint, "liveness")


def healthy(endpoint: str, service: str) -> bool:
    with grpc.insecure_channel(endpoint) as channel:
        check = channel.unary_unary(
            "/grpc.health.v1.Health/Check",
            request_serializer=health_pb2.HealthCheckRequest.SerializeToString,
            response_deserializer=health_pb2.HealthCheckResponse.FromString,
        )
        answer = check(health_pb2.HealthCheckRequest(service=service), timeout=30)
    return bool(answer.status == health_pb2.HealthCheckResponse.SERVING)


@contextlib.contextmanager
def hosts(jobs: JobHarness, name: str, *addresses: str) -> Iterator[list[str]]:
    """Return the beginning of a command for which this name has all these addresses."""
    table = jobs.directory / "hosts"
    table.write_text("127.0.0.1 localhost\n" + "".join(f"{address} {name}\n" for address in addresses))
    yield ["unshare", "--mount", "sh", "-c", f'mount --bind {table} /etc/hosts && exec "$@"', "sh"]


@pytest.mark.system(needs.root())
def test_a_launcher_finds_the_leader_among_the_addresses_of_a_name(jobs: JobHarness) -> None:
    with site(jobs, daemons=0) as at, hosts(jobs, "head.test", "127.0.0.1", "127.0.0.2") as beginning:
        first = at.daemon()
        at.leader()
        second = at.daemon(f"127.0.0.2:{first.port}")
        nodes = [jobs.launch(name, "2", endpoint=f"head.test:{first.port}", before=beginning) for name in ("a", "b")]
        world = jobs.world(2)
        first.process.kill()
        until(lambda: leads(second), "the other one leads")
        jobs.goes_on(world)
        jobs.order("finish")
        assert [node.ends() for node in nodes] == [0, 0]
