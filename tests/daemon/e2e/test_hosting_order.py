"""Nodes start in any order, and the node that hosts the daemon is killed at any time and returns."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence

import pytest

from rdzv.node.cli.options import parse
from rdzv.node.hosting.host_plan import host_hint
from tests.chaos import sandbox
from tests.support.e2e.harness import STAND_IN, JobHarness, LauncherProcess
from tests.support.e2e.named_hosts import NamedHost, named_hosts
from tests.support.slow import slow

pytestmark = pytest.mark.system(sandbox.missing())

# Waits until the job, with its host, is in this phase.
Phase = Callable[[JobHarness, LauncherProcess], None]


@pytest.fixture(scope="module")
def hosts(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[NamedHost]]:
    with named_hosts(tmp_path_factory.mktemp("hosts"), ("node-a", "node-b")) as hosts:
        yield hosts


def launch(jobs: JobHarness, host: NamedHost, *options: str, worker: Sequence[str] = STAND_IN) -> LauncherProcess:
    """Start a node of a job whose endpoint is node-a."""
    where = "node-a:29500"
    return jobs.launch(host.name, "2", run_id="", endpoint=where, before=host.inside, options=options, worker=worker)


def launch_short(jobs: JobHarness, host: NamedHost) -> LauncherProcess:
    return launch(jobs, host, "--no-python", worker=("true",))


@pytest.mark.parametrize("late_s", [0.0, slow(20.0)])
def test_the_others_wait_for_the_host(jobs: JobHarness, hosts: Sequence[NamedHost], late_s: float) -> None:
    guest = launch_short(jobs, hosts[1])
    guest.prints("^waiting for a daemon")
    if late_s:
        guest.prints(
            "^waiting for a daemon, .*\n  node-a hosts it when rdzvrun or rendezvousd runs there\n"
            "  .*`rendezvousd --secure`\n.*\n.* --local-addr=node-a$"
        )
    time.sleep(late_s)  # the length of this pause is the point
    host = launch_short(jobs, hosts[0])
    assert [guest.ends(), host.ends()] == [0, 0]


def test_a_node_that_never_hosts_names_the_remedy_for_a_closed_host() -> None:
    options = parse(["--nnodes=2", "--rdzv-endpoint=head", "--rdzv-conf=is_host=0", __file__], {})
    assert host_hint(options).endswith("give it --local-addr=head")


@pytest.mark.slow
def test_two_nodes_start_at_once_in_either_order(jobs: JobHarness, hosts: Sequence[NamedHost]) -> None:
    for order in (hosts, hosts[::-1]) * 5:
        first = launch_short(jobs, order[0])
        assert [launch_short(jobs, order[1]).ends(), first.ends()] == [0, 0]


def gathering(jobs: JobHarness, host: LauncherProcess) -> None:
    host.prints("^run id")


def starting(jobs: JobHarness, host: LauncherProcess) -> None:
    host.prints("^round 1")


def ending(jobs: JobHarness, host: LauncherProcess) -> None:
    jobs.world(2)
    jobs.order("finish-node-b")
    jobs.until(lambda: jobs.progress(event="end"), "the guest has finished")


@pytest.mark.slow
@pytest.mark.parametrize("phase", [gathering, starting, ending])
def test_a_host_is_killed_and_returns(jobs: JobHarness, hosts: Sequence[NamedHost], phase: Phase) -> None:
    host, guest = (launch(jobs, host) for host in hosts)
    phase(jobs, host)
    host.kill()
    again = launch(jobs, hosts[0])
    jobs.order("finish")
    assert [again.ends(), guest.ends()] == [0, 0]
    assert {event["node"] for event in jobs.progress(event="end")} == {"node-a", "node-b"}, "no result is missing"
