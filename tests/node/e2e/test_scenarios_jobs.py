"""Parallel and successive jobs, and faults of the daemon and its clock."""

from __future__ import annotations

import signal
import subprocess

import pytest

from rendezvousd.common.exit_codes import USAGE
from rendezvousd.v1 import rendezvous_pb2 as pb
from tests.support import needs
from tests.support.e2e.harness import ALL_AT_FIRST, RDZVRUN, JobHarness, LauncherProcess, TrainingRound, frozen
from tests.support.ports import free_port
from tests.support.proxy import threaded_proxy

pytestmark = pytest.mark.torch(False)

# With this library, a process believes that it is 15 minutes later.
WRONG_CLOCK = r"""
#define _GNU_SOURCE
#include <dlfcn.h>
#include <sys/time.h>
#include <time.h>

#define WRONG_S (15 * 60)

int clock_gettime(clockid_t id, struct timespec *at) {
    static int (*real)(clockid_t, struct timespec *);
    if (!real) real = (int (*)(clockid_t, struct timespec *))dlsym(RTLD_NEXT, "clock_gettime");
    int failed = real(id, at);
    if (!failed && id == CLOCK_REALTIME) at->tv_sec += WRONG_S;
    return failed;
}
int gettimeofday(struct timeval *at, void *zone) {
    struct timespec now;
    (void)zone;
    if (clock_gettime(CLOCK_REALTIME, &now)) return -1;
    at->tv_sec = now.tv_sec;
    at->tv_usec = now.tv_nsec / 1000;
    return 0;
}
time_t time(time_t *at) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    if (at) *at = now.tv_sec;
    return now.tv_sec;
}
"""


# ---------------------------------------------------------------------------------------------------- beside each other


def test_a_job_does_not_notice_the_failure_of_another(jobs: JobHarness) -> None:
    jobs.daemon()
    backoff = jobs.launch("calm", run_id="train")
    world = jobs.world(1)
    leaving_for_good = jobs.launch("doomed", nproc=2, run_id="train/1")
    jobs.world(2)
    jobs.order("rank-1", "exit 3")
    assert leaving_for_good.ends() == 3
    jobs.goes_on(world)
    jobs.order("finish")
    assert backoff.ends() == 0
    assert {e["round"] for e in jobs.progress(node="calm")} == {1}
    assert backoff.lines()[0] == "run id train"
    assert backoff.lines()[2:] == ["job succeeded"]


# ---------------------------------------------------------------------------------------------------- after each other


@pytest.mark.parametrize(("order", "code"), [("rank-0", 1)])
def test_a_run_id_can_be_used_again_after_the_job_has_ended(jobs: JobHarness, order: str, code: int) -> None:
    jobs.daemon()
    old = jobs.launch("a")
    first = jobs.world(1)
    jobs.order(order, "exit 1")
    assert old.ends() == code
    old_uid = jobs.job().job_uid
    new = jobs.launch("b", "1:2", restarts=2)  # with another shape, because the old job does not matter
    jobs.world(1, after=first)
    assert jobs.job().job_uid != old_uid
    new.prints(r"^round \d+: 1 node, rank 0$")
    jobs.order("finish")
    assert new.ends() == 0


def test_a_launcher_older_than_the_end_of_its_job_exits_with_the_outcome(jobs: JobHarness) -> None:
    served = jobs.daemon()
    port = free_port()
    late = jobs.launch("late", "1:2", endpoint=f"127.0.0.1:{port}", options=["--host-daemon=never"])
    late.prints("waiting for a daemon")
    node = jobs.launch("a", "1:2", endpoint=served.endpoint)
    jobs.world(1)
    jobs.order("rank-0", "exit 5")
    assert node.ends() == 5
    with threaded_proxy(served.port, port):
        assert late.ends() == 5
    assert late.summary() == node.summary()
    assert not jobs.progress(node="late")


# ---------------------------------------------------------------------------------------------------- ending


def _finishes_first(jobs: JobHarness, name: str) -> None:
    jobs.order(f"finish-{name}")
    jobs.until(
        lambda: [n for n in jobs.job().nodes if (n.node_name, n.state) == (name, "succeeded")],
        f"the daemon knows that {name} has succeeded",
    )


@pytest.mark.parametrize("number", [signal.SIGTERM])
def test_success_is_kept_when_a_finished_node_leaves(jobs: JobHarness, number: signal.Signals) -> None:
    jobs.daemon()
    conf = {"last_call_timeout": "10", "grow": "now"}
    nodes = {name: jobs.launch(name, "1:3", conf=conf) for name in ("a", "b")}
    world = jobs.world(2)
    _finishes_first(jobs, "a")
    nodes["a"].send(number)
    nodes["a"].ends()
    jobs.until(lambda: "a" not in [n.node_name for n in jobs.job().nodes], "the daemon misses a")
    more = jobs.launch("c", "1:3", conf=conf)
    more.prints("waiting: .* spare")  # no further node is let in, because it would have no work
    mine = tuple(pid for pid, node in zip(world.pids, world.nodes, strict=True) if node == "b")
    jobs.goes_on(TrainingRound(world.round, world.restart, ("b",), mine))
    jobs.order("finish")
    assert (nodes["b"].ends(), more.ends()) == (0, 0)
    assert {e["round"] for e in jobs.progress(event="start")} == {world.round}


def test_a_pipe_that_reads_the_output_ends_with_the_launcher(jobs: JobHarness) -> None:
    command = f"'{RDZVRUN}' --no-python echo hello | cat"
    done = subprocess.run(
        ["sh", "-c", command], env=jobs.environment("a"), capture_output=True, text=True, timeout=120, check=True
    )
    assert done.stdout == "hello\n"
    assert done.stderr.splitlines()[-1] == "[rdzvrun] job succeeded"


# ---------------------------------------------------------------------------------------------------- the daemon


def test_stall_no_node_is_lost_when_the_daemon_is_stopped_for_longer_than_a_lease(jobs: JobHarness) -> None:
    served = jobs.daemon()
    conf = {"lease": "2", "heartbeat": "0.4"}
    nodes = [jobs.launch(name, "1:2", conf=conf | ALL_AT_FIRST) for name in ("a", "b")]
    world = jobs.world(2)
    with frozen(served):
        for node in nodes:  # silence for at least 2 s, and no connection for 3 s
            node.prints("warning: no daemon, training continues")
        jobs.goes_on(world)
    for node in nodes:
        node.prints("the daemon is back")
    jobs.goes_on(world)
    jobs.order("finish")
    assert [node.ends() for node in nodes] == [0, 0]
    assert "lost" not in served.text()


@pytest.mark.smoke
@pytest.mark.parametrize("number", [signal.SIGKILL])
def test_recover_no_worker_notices_a_restart_of_a_daemon_without_memory(
    jobs: JobHarness, number: signal.Signals
) -> None:
    port = free_port()
    served = jobs.daemon(listen=f"127.0.0.1:{port}")
    nodes = [jobs.launch(name, "2", restarts=1) for name in ("a", "b")]
    first = jobs.world(2)
    jobs.order("rank-1", "exit 1")
    second = jobs.world(2, after=first)
    served.send(number)
    served.process.wait(60)
    for node in nodes:
        node.prints("warning: no daemon, training continues")
    jobs.goes_on(second)
    jobs.daemon(listen=f"127.0.0.1:{port}")
    for node in nodes:
        node.prints("the daemon is back")
    jobs.until(lambda: (jobs.job().phase, jobs.job().world_size) == (pb.JOB_RUNNING, 2), "the job runs again")
    assert [node.address for node in jobs.job().nodes] == ["127.0.0.1"] * 2
    jobs.goes_on(second)  # the new daemon has learned of it from the nodes
    jobs.order("finish")
    assert [node.ends() for node in nodes] == [0, 0]


# ---------------------------------------------------------------------------------------------------- clocks


@pytest.mark.system(needs.program("cc"))
def test_a_node_whose_clock_is_15_minutes_wrong_is_a_normal_node(jobs: JobHarness) -> None:
    library = jobs.directory / "wrong_clock.so"
    source = library.with_suffix(".c")
    source.write_text(WRONG_CLOCK)
    subprocess.run(["cc", "-shared", "-fPIC", "-o", library, source, "-ldl"], check=True)
    jobs.daemon()
    a = jobs.launch("a", "2:3", restarts=1)
    b = jobs.launch("b", "2:3", restarts=1, env={"LD_PRELOAD": str(library)})
    nodes: dict[str, LauncherProcess] = {"a": a, "b": b}
    first = jobs.world(2)
    jobs.order(f"rank-{first.nodes.index('b')}", "exit 1")
    second = jobs.world(2, after=first)
    assert second.restart == 1
    for node in nodes.values():
        node.prints("round 1 is over: rank . on b exited with code 1")
    jobs.goes_on(second)
    jobs.order("finish")
    assert [node.ends() for node in nodes.values()] == [0, 0]


def test_one_leader_two_daemons_without_a_common_backend_are_refused_behind_one_endpoint_list(jobs: JobHarness) -> None:
    first, second = jobs.daemon(), jobs.daemon()
    node = jobs.launch("a", endpoint=f"{first.endpoint},{second.endpoint}")
    assert node.ends() == USAGE
    assert f"the daemon at {second.endpoint} does not know the one that serves this node" in node.text()
    assert "--backend etcd" in node.text()


def test_a_job_beyond_the_limit_of_the_daemon_waits_and_prints_why_until_another_one_has_ended(
    jobs: JobHarness,
) -> None:
    jobs.daemon("--max-jobs=1")
    first = jobs.launch("a", run_id="first")
    jobs.world(1, run="first")
    second = jobs.launch("b", run_id="second")
    jobs.until(lambda: "this daemon serves 1 job, its limit (--max-jobs)" in second.text(), "it prints why")
    jobs.order("finish-a")
    assert first.ends() == 0
    jobs.world(1, run="second")
    jobs.order("finish-b")
    assert second.ends() == 0
    assert second.summary() == ["job succeeded"]


def test_nodes_with_different_run_ids_receive_a_hint_to_each_other(jobs: JobHarness) -> None:
    jobs.daemon()
    nodes = [jobs.launch(f"n{run_id}", "3", run_id=run_id) for run_id in ("1000", "1017", "1034")]
    nodes[0].prints(
        r"waiting: 1 of 3 nodes joined, .*; 2 other jobs with the same --nnodes wait here with 1 node each "
        r"\((1017, 1034|1034, 1017)\): do all nodes give the same --rdzv-id\?"
    )
