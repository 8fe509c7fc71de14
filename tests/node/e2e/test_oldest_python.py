"""One job through all three programs, with a zygote and real collectives. `.ci/run python310` runs it."""

from __future__ import annotations

import pytest

from tests.support.e2e.harness import TOGETHER
from tests.support.ports import free_port
from tests.support.wire.ctl import Rdzvctl


@pytest.mark.slow
def test_two_nodes_recover_from_a_killed_worker_and_a_killed_node(jobs):
    endpoint = f"127.0.0.1:{free_port()}"

    def launch(name, hosts):
        options = ["--start-method=zygote", f"--host-daemon={hosts}"]
        return jobs.launch(name, "1:2", restarts=1, endpoint=endpoint, options=options, worker=TOGETHER)

    a, b = launch("a", "always"), launch("b", "never")
    first = jobs.world(2)
    jobs.order("rank-1", "signal 9")
    second = jobs.world(2, after=first)
    assert (second.nodes, second.restart) == (first.nodes, 1)
    assert "SIGKILL" in Rdzvctl(endpoint).run("events", "job").out
    b.process.kill()
    assert jobs.world(1, after=second).nodes == ("a",)
    jobs.order("finish")
    assert a.ends() == 0
    assert "zygote" not in "".join(line for line in a.text().splitlines() if "warning" in line)
