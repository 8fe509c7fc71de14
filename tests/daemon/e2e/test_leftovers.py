"""The launcher of an earlier command does not train in the next job at its port."""

from __future__ import annotations

import signal

import pytest

from rendezvousd.common.exit_codes import DO_NOT_RUN_AGAIN
from tests.support.e2e.harness import STAND_IN, JobHarness, LauncherProcess
from tests.support.ports import free_port

pytestmark = pytest.mark.torch(False)


def launch(jobs: JobHarness, name: str, port: int, argument: str, nnodes: str = "2") -> LauncherProcess:
    """The node `host` hosts the daemon."""
    options = ["--node-rank=0"] if name.startswith("host") else ["--host-daemon=never"]
    conf = {"last_call_timeout": "60"}
    worker = (*STAND_IN, argument)
    return jobs.launch(name, nnodes, run_id="", endpoint=f"127.0.0.1:{port}", conf=conf, options=options, worker=worker)


def test_nodes_that_differ_meet_again_and_a_leftover_of_another_command_exits(jobs: JobHarness) -> None:
    port = free_port()
    host, guest = launch(jobs, "host", port, "lr=1"), launch(jobs, "guest", port, "its own")
    first = jobs.world(2)
    host.send(signal.SIGINT)
    host.ends()
    host = launch(jobs, "host", port, "lr=1")
    assert jobs.world(2, after=first).nodes == ("host", "guest")

    host.send(signal.SIGINT)
    host.ends()
    host = launch(jobs, "host-again", port, "lr=2")
    assert guest.ends() == DO_NOT_RUN_AGAIN
    assert guest.printed("the host of the rendezvous now runs another command")
    host.prints("^waiting: 1 of 2 nodes joined")
    assert not jobs.progress(node="host-again")


@pytest.mark.slow
def test_a_node_that_trains_without_its_host_goes_on(jobs: JobHarness) -> None:
    port = free_port()
    host, guest = launch(jobs, "host", port, "lr=1", "1:2"), launch(jobs, "guest", port, "lr=1", "1:2")
    first = jobs.world(2)
    host.send(signal.SIGINT)
    alone = jobs.world(1, after=first)
    host.ends()
    launch(jobs, "host-again", port, "lr=2", "1:2")
    guest.prints("no daemon, training continues: .* now runs another command")
    jobs.goes_on(alone)
