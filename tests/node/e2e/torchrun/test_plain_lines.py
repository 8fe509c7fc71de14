"""Launch lines that name no endpoint or no job, and scripts that name the master's port."""

from __future__ import annotations

import socket

import pytest

from tests.chaos import sandbox
from tests.support.e2e.harness import RDZVRUN, STAND_IN, WORKERS
from tests.support.e2e.named_hosts import named_hosts
from tests.support.ports import free_port
from tests.support.users import as_user

AT_URL = ("--start-method=zygote", "--max-restarts=2", str(WORKERS / "at_url.py"))
ECHO = ("--no-python", "sh", "-c", "echo ran as $TORCHELASTIC_RUN_ID, $RANK of $WORLD_SIZE")


@pytest.fixture
def hosts(tmp_path):
    """Two hosts on which the default port is free."""
    with named_hosts(tmp_path, ["one", "two"]) as found:
        yield found


@pytest.mark.system(sandbox.missing())
def test_two_nodes_meet_at_the_default_endpoint(hosts, jobs):
    nodes = [jobs.run(f"n{i}", "--nnodes=2", f"--node_rank={i}", *ECHO, before=hosts[0].inside) for i in (1, 0)]
    for rank, node in zip((1, 0), nodes, strict=True):
        assert node.ends() == 0
        assert f"ran as 127.0.0.1:29500, {rank} of 2" in node.text()
        assert node.printed("^the nodes meet at 127.0.0.1:29500; for several hosts")


@pytest.mark.slow
@pytest.mark.system(sandbox.missing())
def test_only_the_same_user_and_command_join_at_the_default_endpoint(hosts, jobs):
    line, here = ("--nnodes=1:4", "--max_restarts=3", *STAND_IN), hosts[0].inside
    first = jobs.run("a", *line, before=here)
    alone = jobs.world(1)
    user = jobs.run("user", *line, before=(*here, *as_user(1234)))
    other = jobs.run("other", *line, "--report", before=here)
    assert (user.ends(), other.ends()) == (2, 2)
    assert user.printed("another user's job has this port; choose another one")
    assert other.printed("a job with another script or other arguments has this port")
    second = jobs.run("b", *line, before=here)
    assert jobs.world(2, after=alone).nodes == ("a", "b")
    jobs.order("finish")
    assert (first.ends(), second.ends()) == (0, 0)


@pytest.mark.slow
def test_one_node_has_a_fresh_store_at_the_master_port_in_each_round(jobs):
    port = free_port()
    node = jobs.run("a", "--nproc-per-node=2", f"--master-port={port}", *AT_URL, f"tcp://localhost:{port}")
    assert node.ends() == 0
    assert node.text().count(f"visit 1 at port {port}") == 6


@pytest.mark.slow
def test_one_node_runs_although_its_master_port_is_taken(jobs):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        node = jobs.run("a", f"--master-port={taken.getsockname()[1]}", *ECHO)
        assert node.ends() == 0
    assert node.printed("Address already in use; the workers meet on a free port")


@pytest.mark.slow
@pytest.mark.system(sandbox.missing())
def test_two_hosts_reach_the_store_at_the_master_port_and_only_one_of_them_is_local(hosts, jobs):
    def start(rank):
        where = ("--nnodes=2", f"--node-rank={rank}", "--master-addr=one", "--master-port=6000")
        return jobs.run(f"n{rank}", *where, *AT_URL, "tcp://one:6000", before=hosts[rank].inside)

    first = start(0)
    first.prints("1 of 2 nodes")
    ctl = (str(RDZVRUN.with_name("rdzvctl")), "cordon", "three", "--endpoint=one:6000")
    assert [jobs.start("ctl", *host.inside, *ctl).ends() == 0 for host in hosts] == [True, False]
    for node in (first, start(1)):
        assert node.ends() == 0
        assert node.text().count("\nvisit 1 at") == 3


@pytest.mark.slow
def test_two_commands_of_one_allocation_are_two_jobs(jobs):
    jobs.daemon()

    def start(name, worker):
        return jobs.launch(name, "2", run_id="", env={"SLURM_JOB_ID": "7"}, worker=worker)

    first = [start(name, STAND_IN) for name in "ab"]
    jobs.world(2, run="7")
    early = start("c", ECHO)
    run_id = early.prints(r"^run id (7-\w+) \(another command runs as 7\)")[1]
    jobs.order("finish")
    assert [node.ends() for node in first] == [0, 0]
    for node in (early, start("d", ECHO)):
        assert node.ends() == 0
        assert f"ran as {run_id}, " in node.text()


@pytest.mark.slow
def test_a_launcher_that_a_worker_starts_runs_its_own_job(jobs):
    env = {"PET_RDZV_ENDPOINT": f"localhost:{free_port()}", "PET_RDZV_ID": "outer", "RENDEZVOUSD_TOKEN": "s" * 32}
    node = jobs.run("a", "--no-python", str(RDZVRUN), *ECHO, env=env)
    assert node.ends() == 0
    assert node.printed("nested in a worker of job outer")
    assert ", 0 of 1" in node.text()
    assert "ran as outer" not in node.text()
