"""A launcher hosts the daemon, because the endpoint is its own host and no daemon runs there."""

from __future__ import annotations

import signal
import socketserver
import sys
import threading

import pytest
from torch.distributed import TCPStore

from rendezvousd.common.exit_codes import RUN_AGAIN, USAGE
from tests.support.e2e.harness import STAND_IN, JobHarness, LauncherProcess
from tests.support.ports import free_port

pytestmark = pytest.mark.torch(False)


def launch(jobs: JobHarness, name: str, port: int, *options: str, nnodes: str = "2") -> LauncherProcess:
    """Start a node of a job that has no daemon and no run id."""
    return jobs.launch(name, nnodes, run_id="", endpoint=f"localhost:{port}", options=options, restarts=1)


@pytest.mark.smoke
def test_the_first_node_at_the_endpoint_hosts_the_daemon_and_ends_last(jobs: JobHarness) -> None:
    port = free_port()
    first, second = launch(jobs, "a", port), launch(jobs, "b", port)
    jobs.world(2)
    (host,) = jobs.until(lambda: [it for it in (first, second) if it.printed("hosting the rendezvous here")], "a host")
    guest = second if host is first else first
    guest.prints(f"^the rendezvous is hosted by {host.name}$")
    guest.prints(f"^run id localhost:{port}$")
    assert not guest.printed("hosting the rendezvous here")
    jobs.order("finish")
    assert [host.ends(), guest.ends()] == [0, 0]
    assert host.summary() == guest.summary() == ["job succeeded"]


@pytest.mark.slow
def test_a_closed_host_that_trains_alone_prints_the_remedy(jobs: JobHarness) -> None:
    options = ("--no-python", "--rdzv-conf=last_call_timeout=0.1")
    host = jobs.launch("a", "1:2", run_id="", endpoint=f"localhost:{free_port()}", options=options, worker=("true",))
    assert host.ends() == 0
    assert host.printed("^warning: only this machine can reach localhost")


def test_a_host_that_was_killed_returns_with_its_rank(jobs: JobHarness) -> None:
    port = free_port()
    host = launch(jobs, "host", port)
    host.prints("hosting the rendezvous here")
    guest = launch(jobs, "guest", port)
    world = jobs.world(2)
    host.kill()
    guest.prints("^warning: no daemon, training continues")
    again = launch(jobs, "host", port)
    later = jobs.world(2, after=world)
    assert later.nodes == world.nodes == ("host", "guest")
    assert later.restart == 0, "the loss of a node uses no restart"
    jobs.order("finish")
    assert [again.ends(), guest.ends()] == [0, 0]


@pytest.mark.slow
@pytest.mark.parametrize("place", ["localhost:{port}", "file://{folder}/meet"])
def test_a_job_without_fault_tolerance_ends_with_its_hosting_node(jobs: JobHarness, place: str) -> None:
    """`jobs.launch` would ask for fault tolerance. So does a folder, outside of Slurm."""
    endpoint = place.format(port=free_port(), folder=jobs.directory)
    words = ("--nnodes=2", f"--rdzv-endpoint={endpoint}", "--rdzv-id=job", "--local-addr=127.0.0.1")
    env = {"SLURM_JOB_ID": "7", "PET_RDZV_CONF": "trust_folder=1"} if place.startswith("file") else {}
    host = jobs.run("host", *words, "--node-name=host", *STAND_IN, env=env)
    host.prints("hosting the rendezvous here")
    guest = jobs.run("guest", *words, "--node-name=guest", *STAND_IN, env=env)
    world = jobs.world(2)
    host.kill()
    jobs.order(f"rank-{world.nodes.index('guest')}", "exit 1")  # as its next collective would
    assert guest.ends() == RUN_AGAIN
    assert guest.printed("^job failed.*--max-restarts")


@pytest.mark.slow
def test_the_others_train_on_when_the_host_leaves(jobs: JobHarness) -> None:
    port = free_port()
    host = launch(jobs, "host", port, nnodes="1:2")
    host.prints("hosting the rendezvous here")
    guest = launch(jobs, "guest", port, nnodes="1:2")
    world = jobs.world(2)
    host.send(signal.SIGTERM)
    host.prints("^the rendezvous leaves with this node; the others look for it at localhost")
    alone = jobs.world(1, after=world)
    assert alone.nodes == ("guest",)
    assert host.ends() == 128 + signal.SIGTERM
    guest.prints("^warning: no daemon, training continues")
    jobs.goes_on(alone)
    jobs.order("finish")
    assert guest.ends() == 0


def test_a_daemon_that_runs_at_the_endpoint_is_used(jobs: JobHarness) -> None:
    daemon = jobs.daemon()
    node = jobs.launch("a", "1")
    jobs.world(1)
    jobs.order("finish")
    assert node.ends() == 0
    assert not node.printed("hosting")
    assert "node a joins" in daemon.text()


def test_a_hosted_daemon_serves_no_other_job(jobs: JobHarness) -> None:
    port = free_port()
    host = jobs.launch("host", "1", run_id="mine", endpoint=f"localhost:{port}")
    jobs.world(1)
    other = jobs.launch("other", "1:2", run_id="theirs", endpoint=f"localhost:{port}")
    assert other.ends() == USAGE
    other.prints("node host hosts this daemon for job 'mine': use another port for job 'theirs'")
    alone = jobs.launch("alone", "1", run_id="alone", endpoint=f"localhost:{port}")
    jobs.world(1, run="alone")
    assert alone.printed("so this one runs as with --standalone")
    jobs.order("finish")
    assert (host.ends(), alone.ends()) == (0, 0)


def test_a_port_of_another_program_is_a_usage_error(jobs: JobHarness) -> None:
    """torch's store does not answer to gRPC. The other program closes the connection."""
    store = TCPStore("127.0.0.1", 0, None, True, wait_for_workers=False)
    node = launch(jobs, "a", store.port)
    with socketserver.TCPServer(("127.0.0.1", 0), socketserver.BaseRequestHandler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        other = launch(jobs, "b", server.server_address[1])
        assert (node.ends(), other.ends()) == (USAGE, USAGE)
        server.shutdown()
    node.prints(f"^cannot host the rendezvous at localhost:{store.port}: the store of another torch job uses this port")
    other.prints("another program uses this port; choose another port$")


NAMES_LATE_VARIABLES = """
import sys, threading
from rdzv import run
lookups = []
def start(thread, stock=threading.Thread.start):
    if sys._getframe(1).f_globals["__name__"] == "rdzv.net.run_blocking":
        lookups.append(thread)
    stock(thread)
def audit(event, arguments):
    if event == "os.putenv" and lookups:
        print("set too late:", arguments[0], flush=True)
threading.Thread.start = start
sys.addaudithook(audit)
sys.exit(run.main() or not lookups)
"""


def test_a_launcher_sets_no_variable_beside_the_lookup_of_a_name(jobs: JobHarness, monkeypatch) -> None:
    """The getenv in getaddrinfo would crash at times."""
    monkeypatch.delenv("GRPC_VERBOSITY", raising=False)
    arguments = ("--nnodes=1", "--rdzv-id=job", f"--rdzv-endpoint=localhost:{free_port()}", "--no-python", "true")
    node = jobs.start("host", sys.executable, "-c", NAMES_LATE_VARIABLES, *arguments)
    assert node.ends() == 0
    assert "set too late" not in node.text()
