"""Stock torchrun, and programs built on its launcher, with our daemon."""

from __future__ import annotations

import importlib.util
import os
import re
import shlex
import signal
import sys
from collections.abc import Sequence
from pathlib import Path

import psutil
import pytest

from rendezvousd.v1 import rendezvous_pb2 as pb
from tests.project.docs.pages import blocks
from tests.support.e2e.harness import STAND_IN, TOGETHER, Event, JobHarness, LauncherProcess, TrainingRound, ask
from tests.support.e2e.stock_torchrun import PROGRAMS, TORCHRUN, finish, start, torchrun
from tests.support.e2e.torch_version import TORCH
from tests.support.paths import ROOT
from tests.support.ports import free_port
from tests.support.slow import slow

# Workers of torch 2.4 and 2.5 use the restart count in the name of their store, so it is the job's on each node. Later
# versions receive the count of their own agent: one.
COUNTED = int(TORCH >= (2, 6))


def kill_node(launcher: LauncherProcess) -> None:
    """Send SIGKILL to the agent and its workers, as when the host dies."""
    agent = psutil.Process(launcher.process.pid)
    processes = [agent, *agent.children(recursive=True)]
    agent.suspend()  # so that it does not notice the death of its workers
    for process in processes:
        process.kill()
    launcher.process.wait()


def starts(jobs: JobHarness, world: TrainingRound, node: str) -> Sequence[Event]:
    """Return the start events of a node's workers, by local rank."""
    found = [e for e in jobs.progress(event="start", node=node) if e["round"] == world.round]
    return sorted(found, key=lambda e: int(e["env"]["LOCAL_RANK"]))


@pytest.mark.slow  # CI runs it on Python 3.10
@pytest.mark.parametrize("worker", [STAND_IN, TOGETHER], ids=["alone", "together"])
def test_two_nodes_of_two_workers(jobs: JobHarness, worker: Sequence[str]) -> None:
    """Ranks and environment are those of torchrun's own rendezvous, and each round has its own store."""
    jobs.daemon()
    nodes = [torchrun(jobs, name, "2", nproc=2, restarts=3, worker=worker) for name in "ab"]
    world = jobs.world(4)
    assert sorted(world.nodes[::2]) == ["a", "b"]
    stores = set()
    for group_rank, name in enumerate(world.nodes[::2]):
        for local_rank, event in enumerate(starts(jobs, world, name)):
            env, rank = event["env"], 2 * group_rank + local_rank
            stores.add((env["MASTER_ADDR"], env["MASTER_PORT"]))
            assert {
                "RANK": str(rank),
                "LOCAL_RANK": str(local_rank),
                "GROUP_RANK": str(group_rank),
                "ROLE_RANK": str(rank),
                "WORLD_SIZE": "4",
                "LOCAL_WORLD_SIZE": "2",
                "GROUP_WORLD_SIZE": "2",
                "ROLE_WORLD_SIZE": "4",
                "ROLE_NAME": "default",
                "TORCHELASTIC_RESTART_COUNT": "0",
                "TORCHELASTIC_MAX_RESTARTS": "3",
                "TORCHELASTIC_RUN_ID": "job",
                "TORCHELASTIC_USE_AGENT_STORE": "True",
                "RENDEZVOUSD_RUN_ID": "job",
            }.items() <= env.items()
            assert "GRPC_VERBOSITY" not in env
    assert len(stores) == 1
    finish(jobs, *nodes)


@pytest.mark.slow
def test_a_lost_node_costs_the_survivors_no_restart(jobs: JobHarness) -> None:
    """Their workers notice nothing. The agents receive the request to start them again. Rank 0 stays on its node."""
    jobs.daemon()
    nodes = {name: torchrun(jobs, name, "2:3") for name in "abc"}
    first = jobs.world(3)
    kill_node(nodes.pop(first.nodes[2]))
    second = jobs.world(2, after=first)
    assert (second.restart, second.nodes) == (0, first.nodes[:2])
    finish(jobs, *nodes.values())


@pytest.mark.slow
def test_a_lost_node_costs_no_restart_though_collectives_fail(jobs: JobHarness) -> None:
    """The workers fail because of the loss before any agent learns of it. The daemon finds the cause, and does not
    count it."""
    jobs.daemon()
    nodes = {name: torchrun(jobs, name, "2:3", restarts=1, worker=TOGETHER) for name in "abc"}
    first = jobs.world(3)
    kill_node(nodes.pop(first.nodes[0]))
    second = jobs.world(2, after=first)
    for name in nodes:
        [event] = starts(jobs, second, name)
        assert event["restart"] == 0
    assert jobs.job().watermark.restarts_used == 0
    finish(jobs, *nodes.values())


@pytest.mark.slow
def test_a_failed_worker_is_counted_by_its_own_agent(jobs: JobHarness) -> None:
    jobs.daemon()
    nodes = [torchrun(jobs, name, "2", restarts=1) for name in "ab"]
    first = jobs.world(2)
    jobs.order("rank-1", "exit 3")
    second = jobs.world(2, after=first)
    assert second.nodes == first.nodes
    assert [starts(jobs, second, name)[0]["restart"] for name in second.nodes] == [0, COUNTED]
    assert jobs.job().watermark.restarts_used == 0
    finish(jobs, *nodes)


@pytest.mark.slow
def test_a_second_node_is_let_in(jobs: JobHarness) -> None:
    """The nodes find each other though their agents have different restart counts."""
    jobs.daemon()
    a = torchrun(jobs, "a", "1:2", restarts=1, worker=TOGETHER)
    first = jobs.world(1)
    jobs.order("rank-0", "exit 3")
    alone = jobs.world(1, after=first)
    assert alone.restart == COUNTED
    b = torchrun(jobs, "b", "1:2", restarts=1, worker=TOGETHER)
    both = jobs.world(2, after=alone)
    assert both.nodes == ("a", "b")
    assert [starts(jobs, both, name)[0]["restart"] for name in "ab"] == [COUNTED, 0]
    finish(jobs, a, b)


@pytest.mark.slow
def test_a_node_that_finishes_early_disturbs_no_other(jobs: JobHarness) -> None:
    """It waits for the others, because its host may serve their store. When they start again, it exits."""
    jobs.daemon()
    nodes = {name: torchrun(jobs, name, "1:2", restarts=1) for name in "ab"}
    first = jobs.world(2)
    early, late = first.nodes
    jobs.order(f"finish-{early}")
    jobs.until(lambda: "1 of 2 nodes have finished" in jobs.job().explain, "the daemon hears of it")
    assert nodes[early].process.poll() is None
    jobs.order("rank-1", "exit 3")
    second = jobs.world(1, after=first)
    assert (second.round, second.nodes) == (first.round + 1, (late,))
    assert nodes[early].ends() == 0
    finish(jobs, nodes[late])


@pytest.mark.slow
def test_a_node_that_gives_up_does_not_close_the_job(jobs: JobHarness) -> None:
    jobs.daemon()
    nodes = {name: torchrun(jobs, name, "1:2") for name in "ab"}
    first = jobs.world(2)
    stays, goes = first.nodes
    jobs.order("rank-1", "exit 3")
    assert nodes[goes].ends() == 1
    second = jobs.world(1, after=first)
    assert (second.restart, second.nodes) == (0, (stays,))
    assert f"node {goes} left: rank 1 failed (exit code 3), and torchrun has given up" in jobs.daemons[-1].text()
    finish(jobs, nodes[stays])


@pytest.mark.slow
def test_a_terminated_node_reports_that_it_leaves(jobs: JobHarness) -> None:
    """Its agent does not shut down its rendezvous, but the others need not wait for a lease."""
    jobs.daemon()
    nodes = {name: torchrun(jobs, name, "1:2") for name in "ab"}
    first = jobs.world(2)
    stays, goes = first.nodes
    nodes[goes].send(signal.SIGTERM)
    second = jobs.world(1, after=first)
    assert second.nodes == (stays,)
    assert f"node {goes} left: its launcher ends" in jobs.daemons[-1].text()
    assert nodes[goes].ends() == 1
    finish(jobs, nodes[stays])


@pytest.mark.slow
def test_a_drained_node_leaves_at_once(jobs: JobHarness) -> None:
    jobs.daemon()
    nodes = [torchrun(jobs, name, "1:2") for name in ("a", "b")]
    before = jobs.world(2)
    request = pb.RemoveNodeRequest(run_id="job", node_name="b", drain=True, grace_ms=3_600_000)
    ask(jobs.daemons[-1].endpoint, "RemoveNode", request, pb.RemoveNodeReply)
    nodes[1].ends()
    jobs.world(1, after=before)
    finish(jobs, nodes[0])


@pytest.mark.slow
def test_a_surplus_node_waits_and_ends_with_the_job(jobs: JobHarness) -> None:
    jobs.daemon()
    a = torchrun(jobs, "a", "1")
    jobs.world(1)
    # torch 2.4 has no entry points, and this way of starting needs none
    b = torchrun(jobs, "b", "1", program=[sys.executable, "-m", "rdzv.torchrun"])
    jobs.until(lambda: "1 spare" in jobs.job().explain, "the second node waits")
    finish(jobs, a, b)


@pytest.mark.slow
def test_recover_the_daemon_may_be_restarted(jobs: JobHarness) -> None:
    """A daemon without memory learns of the round from its nodes, and no worker notices."""
    served = jobs.daemon()
    nodes = [torchrun(jobs, name, "2", endpoint=f"127.0.0.1:1,{served.endpoint}") for name in "ab"]
    world = jobs.world(2)
    served.process.kill()
    served.process.wait()
    jobs.daemon(listen=served.endpoint)
    jobs.until(lambda: running(jobs, 2), "the new daemon has the job")
    jobs.goes_on(world)
    finish(jobs, *nodes)


def running(jobs: JobHarness, nodes: int) -> bool:
    """Return whether the job runs with this number of nodes, as seen by its daemon."""
    try:
        job = jobs.job()
    except Exception:  # noqa: BLE001  it may not know the job yet
        return False
    return job.phase == pb.JOB_RUNNING and [n.state for n in job.nodes] == ["running"] * nodes


@pytest.mark.smoke
@pytest.mark.parametrize("worker", [STAND_IN, slow(TOGETHER)], ids=["alone", "together"])
def test_torchrun_and_rdzvrun_form_one_round(jobs: JobHarness, worker: Sequence[str]) -> None:
    jobs.daemon()
    ours = jobs.launch("ours", "2", nproc=3, restarts=1, worker=worker)
    theirs = torchrun(jobs, "theirs", "2", nproc=2, restarts=1, worker=worker)
    first = jobs.world(5)
    check_mixed(jobs, first)
    assert "not all nodes run the same" not in jobs.job().explain
    jobs.order("rank-0", f"signal {int(signal.SIGKILL)}")
    second = jobs.world(5, after=first)
    assert second.nodes == first.nodes
    check_mixed(jobs, second)
    finish(jobs, ours, theirs)


@pytest.mark.slow
def test_torchrun_and_rdzvrun_are_warned_when_their_arguments_differ(jobs: JobHarness) -> None:
    jobs.daemon()
    ours = jobs.launch("ours", "2")
    theirs = torchrun(jobs, "theirs", "2", worker=(*STAND_IN, "--report"))
    jobs.world(2)
    for node in (ours, theirs):
        assert re.search("same script and arguments: (ours|theirs) differs from (ours|theirs)", node.text())
    finish(jobs, ours, theirs)


def check_mixed(jobs: JobHarness, world: TrainingRound) -> None:
    """Check that both launchers give their workers the same world."""
    by_node = [starts(jobs, world, name) for name in dict.fromkeys(world.nodes)]
    assert [len(events) for events in by_node] == ([3, 2] if world.nodes[0] == "ours" else [2, 3])
    for group_rank, events in enumerate(by_node):
        for event in events:
            env = event["env"]
            assert (env["GROUP_RANK"], env["GROUP_WORLD_SIZE"]) == (str(group_rank), "2")
            assert (env["WORLD_SIZE"], env["ROLE_WORLD_SIZE"]) == ("5", "5")
            assert env["LOCAL_WORLD_SIZE"] == str(len(events))
    envs = [event["env"] for events in by_node for event in events]
    assert [env["RANK"] for env in envs] == [env["ROLE_RANK"] for env in envs] == list("01234")
    assert len({(env["MASTER_ADDR"], env["MASTER_PORT"], env["RENDEZVOUSD_ROUND_UID"]) for env in envs}) == 1


@pytest.mark.slow
def test_a_missing_daemon_is_reported_as_text(jobs: JobHarness) -> None:
    node = torchrun(jobs, "a", "1", endpoint="127.0.0.1:1", conf={"join_timeout": "5", "is_host": "false"})
    assert node.ends() == 1
    assert "rendezvousd: no daemon at 127.0.0.1:1 for 5 s: Connection refused\n" in node.text()
    assert "Traceback" not in node.text()


@pytest.mark.slow
def test_too_few_nodes_are_a_timeout(jobs: JobHarness) -> None:
    jobs.daemon()
    node = torchrun(jobs, "a", "2", conf={"join_timeout": "1"})
    assert node.ends() == 1
    assert "rendezvousd: job failed: 1 of 2 nodes for 1 s (join timeout)\n" in node.text()


@pytest.mark.slow
def test_a_wrong_number_of_slots_is_refused(jobs: JobHarness) -> None:
    jobs.daemon()
    node = torchrun(jobs, "a", "1", conf={"slots": "3"})
    assert node.ends() == 2
    assert "this node reported 3 workers, but has 1: give --rdzv-conf slots=1" in node.text()


@pytest.mark.parametrize(
    ("option", "words"),
    [
        ("--rdzv-conf=gro=now", "unknown key gro: did you mean grow?"),
        ("--rdzv-endpoint=http://head", "--rdzv-endpoint: 'http://head' is a URL or a path"),
        ("--rdzv-endpoint=", "--rdzv-endpoint=HOST[:PORT]"),
    ],
)
@pytest.mark.slow
def test_wrong_options_are_named(jobs: JobHarness, option: str, words: str) -> None:
    node = torchrun(jobs, "a", "1", endpoint="127.0.0.1:1", options=[option])
    assert node.ends() == 2
    assert words in node.text()
    assert "Traceback" not in node.text()


@pytest.mark.slow
def test_elastic_launch(jobs: JobHarness) -> None:
    """Two programs that launch a function return the results of their workers."""
    endpoint = jobs.daemon().endpoint
    nodes = [start(jobs, name, sys.executable, str(PROGRAMS / "launch_function.py"), endpoint) for name in "ab"]
    assert [node.ends() for node in nodes] == [0, 0]
    results = sorted(node.text().splitlines()[-1] for node in nodes)
    assert results == ["{0: '0 of 4, sum 6', 1: '1 of 4, sum 6'}", "{2: '2 of 4, sum 6', 3: '3 of 4, sum 6'}"]


@pytest.mark.slow
@pytest.mark.skipif(TORCH < (2, 5), reason="torch 2.4 finds no backends of others, and accelerate registers none")
@pytest.mark.skipif(importlib.util.find_spec("accelerate") is None, reason="accelerate is not installed")
def test_accelerate_launch(jobs: JobHarness) -> None:
    """The command and the configuration file for users. The first node hosts the daemon."""
    (block,) = (it for it in blocks("docs/frameworks/other-frameworks.md", "bash") if "accelerate.yaml" in it.text)
    *launch, _script = shlex.split(block.text)
    here = ["--main_process_ip=127.0.0.1", f"--main_process_port={free_port()}", "--num_processes=4"]
    command = ["env", *launch, *here, "--mixed_precision=no", str(PROGRAMS / "accelerated.py")]
    (jobs.directory / "deploy").symlink_to(ROOT / "deploy")
    offline = {"HF_HUB_OFFLINE": "1", "HF_HOME": str(jobs.directory / "hf")}
    offline["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    nodes = [start(jobs, name, *command, **offline) for name in "ab"]
    assert [node.ends() for node in nodes] == [0, 0], "\n".join(node.text() for node in nodes)
    # torch's launcher lets two workers write into one line.
    printed = sorted(words for node in nodes for words in re.findall(r"process \d of 4, sum \d", node.text()))
    assert printed == [f"process {rank} of 4, sum 6" for rank in range(4)]


@pytest.mark.slow
def test_torchrun_hosts_the_daemon_at_its_own_endpoint(jobs: JobHarness) -> None:
    """Nothing else is started, and no run id is given."""
    endpoint = f"localhost:{free_port()}"
    command = (*TORCHRUN, "--rdzv-backend=rendezvousd", f"--rdzv-endpoint={endpoint}", "--nnodes=2", *STAND_IN)
    nodes = [start(jobs, name, *command) for name in "ab"]
    world = jobs.world(2)
    assert {e["env"]["TORCHELASTIC_RUN_ID"] for e in jobs.progress(event="start")} == {endpoint}
    assert sorted(world.nodes) == ["a", "b"]
    jobs.order("finish")
    assert [node.ends() for node in nodes] == [0, 0]
