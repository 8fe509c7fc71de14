"""The effect on a job when processes of a node die, or do not end."""

from __future__ import annotations

import os
import resource
import signal
import sys
from contextlib import suppress

import psutil
import pytest

from rendezvousd.common.exit_codes import RUN_AGAIN
from tests.support.e2e.harness import STAND_IN, JobHarness

# rdzvrun with a bug in a callback, which a signal triggers
WITH_BUG = """
import signal
from rdzv import run
from rdzv.node.connection.driver import NodeDriver

start = NodeDriver._start

def start_with_bug(node):
    start(node)
    node._loop.add_signal_handler(signal.SIGWINCH, node._apply, None)

NodeDriver._start = start_with_bug
run.main()
"""


@pytest.mark.torch(False)
def test_no_overlap_a_worker_that_ignores_sigterm_is_killed_before_the_next_round_begins(jobs: JobHarness) -> None:
    jobs.daemon()
    nodes = [jobs.launch(name, "2", restarts=1, options=["--shutdown-timeout=1"]) for name in ("a", "b")]
    first = jobs.world(2)
    jobs.order("rank-1", f"ignore {signal.SIGTERM:d}")
    jobs.until(lambda: jobs.progress(event="ignores"), "rank 1 ignores SIGTERM")
    jobs.order("rank-0", "exit 1")
    jobs.until(lambda: jobs.progress(event="start", round=2), "the next round begins")
    assert not any(psutil.pid_exists(pid) for pid in first.pids)
    assert jobs.world(2, after=first).restart == 1
    jobs.order("finish")
    assert [node.ends() for node in nodes] == [0, 0]


@pytest.mark.torch(False)
def test_a_second_signal_skips_the_grace_of_slow_workers(jobs: JobHarness) -> None:
    jobs.daemon()
    node = jobs.launch("a", options=["--shutdown-timeout=3600"])
    jobs.world(1)
    jobs.order("rank-0", f"ignore {signal.SIGTERM:d}")
    jobs.until(lambda: jobs.progress(event="ignores"), "the worker ignores SIGTERM")
    node.send(signal.SIGTERM)
    node.prints("got SIGTERM: stopping, SIGKILL in")
    node.send(signal.SIGTERM)
    assert node.ends() == 128 + signal.SIGTERM


@pytest.mark.torch(False)
def test_a_launcher_with_a_bug_ends_with_a_clear_text_and_its_workers(jobs: JobHarness) -> None:
    node = jobs.start("node", sys.executable, "-c", WITH_BUG, "--standalone", *STAND_IN)
    jobs.world(1)
    node.send(signal.SIGWINCH)
    assert node.ends() == RUN_AGAIN
    assert node.printed(r"warning: this launcher has a bug and cannot continue: \w+Error")
    assert jobs.alive() == []


@pytest.mark.torch(False)
def test_a_host_that_dies_with_all_its_processes_is_lost_and_uses_no_restart(jobs: JobHarness) -> None:
    jobs.daemon()
    nodes = {name: jobs.launch(name, "1:2") for name in ("a", "b")}
    both = jobs.world(2)
    survivor, victim = both.nodes
    nodes[victim].send(signal.SIGSTOP)  # it must not report a worker that has a lower pid and is killed first
    for process in jobs.alive(victim):
        with suppress(psutil.NoSuchProcess):  # because of the previous death
            process.kill()
    alone = jobs.world(1, after=both)
    assert (alone.nodes, alone.restart) == ((survivor,), 0)
    nodes[survivor].prints(rf"round \d+ is over: node {victim} was lost")
    jobs.order("finish")
    assert nodes[survivor].ends() == 0


def test_root_cause_can_be_a_dead_bootstrap_store(jobs: JobHarness) -> None:
    jobs.daemon()
    nodes = {name: jobs.launch(name, "2") for name in ("a", "b")}
    first = jobs.world(2)
    (holder,) = jobs.alive(first.nodes[0], "store_server")
    holder.kill()
    second = jobs.world(2, after=first)
    assert second.restart == 0
    for node in nodes.values():
        node.prints(rf"round 1 is over: the bootstrap store on node {first.nodes[0]} died")
    jobs.order("finish")
    assert [node.ends() for node in nodes.values()] == [0, 0]


@pytest.mark.slow
def test_a_launcher_without_a_free_descriptor_continues_when_it_has_some(jobs: JobHarness) -> None:
    jobs.daemon()
    nodes = {name: jobs.launch(name, "2", restarts=1000) for name in ("a", "b")}
    first = jobs.world(2)
    poor = nodes[first.nodes[1]]
    pid = poor.process.pid
    before = resource.prlimit(pid, resource.RLIMIT_NOFILE)
    resource.prlimit(pid, resource.RLIMIT_NOFILE, (max(map(int, os.listdir(f"/proc/{pid}/fd"))) + 1, before[1]))
    psutil.Process(first.pids[1]).kill()
    poor.prints("Too many open files")
    resource.prlimit(pid, resource.RLIMIT_NOFILE, before)
    assert jobs.world(2, after=first).nodes == first.nodes
    jobs.order("finish")
    assert [node.ends() for node in nodes.values()] == [0, 0]


@pytest.mark.torch(False)
def test_a_standalone_launcher_restarts_its_own_daemon(jobs: JobHarness) -> None:
    node = jobs.run("alone", "--nproc-per-node=2", "tests/support/e2e/workers/stand_in.py")
    first = jobs.world(2)
    (own,) = jobs.alive(what="-m rendezvousd")
    own.kill()
    jobs.goes_on(first)
    jobs.until(lambda: jobs.alive(what="-m rendezvousd"), "there is a daemon again")
    jobs.order("finish")
    assert node.ends() == 0
    assert node.summary() == ["job succeeded"]
