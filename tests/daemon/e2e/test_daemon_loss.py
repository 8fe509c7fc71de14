"""Whole jobs whose workers end with their lease, and jobs that give up a daemon, with real processes.

All processes of a test are on one host, so the CLOCK_BOOTTIME that workers record can be compared.
"""

from __future__ import annotations

import signal
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest

from rendezvousd.common.exit_codes import RUN_AGAIN, USAGE
from tests.support.daemon import DaemonProcess
from tests.support.e2e.harness import STAND_IN, JobHarness, LauncherProcess, TrainingRound, frozen, until
from tests.support.etcd import etcd
from tests.support.ports import free_port
from tests.support.proxy import threaded_proxy
from tests.support.slow import slow

pytestmark = pytest.mark.torch(False)

STOP = ("--on-daemon-loss=stop",)
RECOVERIES: dict[str, dict[str, Any]] = {
    "process": {"options": STOP},
    "inprocess": {"options": (*STOP, "--recovery=inprocess"), "worker": (*STAND_IN, "--rounds")},
}
SLOW_WITH_TORCH = (pytest.mark.slow, pytest.mark.torch(True))
LEASE = {"lease": "4", "heartbeat": "0.5"}
DEFAULT_LEASE_S = 10.0  # the lease of these jobs with etcd
LEAVES_OFF = r"round \d+ is over on this node: the lease of 4 s has ended"


def pids(jobs: JobHarness, world: TrainingRound, node: str) -> set[int]:
    return {pid for pid, name in zip(world.pids, world.nodes, strict=True) if name == node}


def last_sign_of(jobs: JobHarness, gone: set[int]) -> float:
    """Return the time of the last event of these workers, which have all ended."""
    until(lambda: not any(p.pid in gone for p in jobs.alive()), f"{gone} are gone")
    return max(float(e["at"]) for e in jobs.progress() if e["pid"] in gone)


def first_sign_of(jobs: JobHarness, world: TrainingRound) -> float:
    return min(float(e["at"]) for e in jobs.progress(event="start", round=world.round) if e["pid"] in world.pids)


def trains(jobs: JobHarness, pid: int, at: float) -> bool:
    """Return whether this worker has made a step after that."""
    return any(e["at"] > at for e in jobs.progress(event="step", pid=pid))


def stubborn(jobs: JobHarness, world: TrainingRound, node: str) -> None:
    """Let the worker on this node ignore the signal that stops it."""
    rank = world.nodes.index(node)
    jobs.order(f"rank-{rank}", f"ignore {int(signal.SIGTERM)}")
    jobs.until(lambda: jobs.progress(event="ignores", node=node), f"{node} ignores SIGTERM")


# ------------------------------------------------------------------------------------- no two at the same time


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("obeys", "recovery"),
    [(False, "process"), pytest.param(False, "inprocess", marks=SLOW_WITH_TORCH)],
)
def test_worker_lease_the_workers_of_a_node_that_is_cut_off_end_before_others_take_their_seats(
    jobs: JobHarness, obeys: bool, recovery: str
) -> None:
    served, port = jobs.daemon(), free_port()
    with threaded_proxy(served.port, port) as cable:
        near = jobs.launch("near", "1:2", conf=LEASE, **RECOVERIES[recovery])
        far = jobs.launch("far", "1:2", conf=LEASE, endpoint=f"127.0.0.1:{port}", **RECOVERIES[recovery])
        both = jobs.world(2)
        if not obeys:
            stubborn(jobs, both, "far")
        cable.hold()
        near.prints(r"waiting: workers may be alive on far for \d+ s more")
        alone = jobs.world(1, after=both)
        assert alone.nodes == ("near",)
        assert (set(alone.pids) <= set(both.pids)) == (recovery == "inprocess")
        assert last_sign_of(jobs, pids(jobs, both, "far")) < first_sign_of(jobs, alone)
        far.prints(LEAVES_OFF)
        cable.release()
        again = jobs.world(2, after=alone)
        assert (set(again.nodes), again.restart) == ({"near", "far"}, 0)
        jobs.order("finish")
        assert (near.ends(), far.ends()) == (0, 0)


@pytest.mark.parametrize("recovery", ["process", pytest.param("inprocess", marks=SLOW_WITH_TORCH)])
def test_worker_lease_the_watchdog_ends_workers_though_their_launcher_is_stopped(
    jobs: JobHarness, recovery: str
) -> None:
    jobs.daemon()
    nodes = {name: jobs.launch(name, "1:2", conf=LEASE, **RECOVERIES[recovery]) for name in ("a", "b")}
    both = jobs.world(2)
    awake, stuck = (nodes[name] for name in both.nodes)
    with frozen(stuck):
        alone = jobs.world(1, after=both)
        assert alone.nodes == (awake.name,)
        assert last_sign_of(jobs, pids(jobs, both, stuck.name)) < first_sign_of(jobs, alone)
    stuck.prints("the lease has ended: all processes of this node were killed")
    again = jobs.world(2, after=alone)
    assert again.restart == 0, "workers killed by the watchdog are no failure"
    jobs.order("finish")
    assert (awake.ends(), stuck.ends()) == (0, 0)


@pytest.mark.torch(True)
@pytest.mark.slow
def test_worker_lease_a_worker_that_waits_for_the_next_round_ends_with_the_lease(jobs: JobHarness) -> None:
    served = jobs.daemon()
    nodes = {name: jobs.launch(name, "2", conf=LEASE, **RECOVERIES["inprocess"]) for name in ("a", "b")}
    both = jobs.world(2)
    stayer, victim = (nodes[name] for name in both.nodes)
    victim.kill()
    stayer.prints("(?s)round 1 is over.*waiting: 1 of 2 nodes")  # it may have waited before round 1 too
    assert any(process.pid == both.pids[0] for process in jobs.alive())
    served.process.kill()
    served.process.wait()
    stayer.prints("the lease has ended: all processes of this node were killed")
    until(lambda: not any(process.pid == both.pids[0] for process in jobs.alive()), "the worker is gone")


# ------------------------------------------------------------------------------------- the daemon goes, and comes


def two_nodes(
    jobs: JobHarness, port: int, conf: Mapping[str, str]
) -> tuple[DaemonProcess, list[LauncherProcess], TrainingRound]:
    served = jobs.daemon(listen=f"127.0.0.1:{port}")
    nodes = [jobs.launch(name, "2", conf=conf, options=STOP) for name in ("a", "b")]
    return served, nodes, jobs.world(2)


def test_worker_lease_without_a_daemon_all_workers_stop_and_start_again_when_there_is_one(jobs: JobHarness) -> None:
    port = free_port()
    served, nodes, world = two_nodes(jobs, port, LEASE)
    served.process.kill()
    served.process.wait()
    for node in nodes:
        node.prints(LEAVES_OFF)
    gone_at = last_sign_of(jobs, set(world.pids))
    jobs.daemon(listen=f"127.0.0.1:{port}")
    again = jobs.world(2, after=world)
    assert gone_at < first_sign_of(jobs, again)
    assert again.restart == 0
    jobs.order("finish")
    assert [node.ends() for node in nodes] == [0, 0]


@pytest.mark.parametrize("number", [signal.SIGKILL, slow(signal.SIGSTOP)])
def test_worker_lease_a_failover_stops_no_worker_with_the_default_lease(
    jobs: JobHarness, tmp_path: Path, number: signal.Signals
) -> None:
    with etcd(tmp_path) as cluster:
        options = ("--backend=etcd", f"--etcd-endpoints={','.join(cluster.endpoints)}")
        daemons = [jobs.daemon(*options) for _ in range(2)]
        where = ",".join(served.endpoint for served in daemons)
        nodes = [jobs.launch(name, "2", options=STOP, endpoint=where) for name in ("a", "b")]
        world = jobs.world(2)
        leader = next(served for served in daemons if "round 1 runs" in served.text())
        leader.send(number)
        over_at = max(e["at"] for e in jobs.progress()) + DEFAULT_LEASE_S
        jobs.until(lambda: all(trains(jobs, pid, over_at) for pid in world.pids), "all outlive the leader's last word")
        jobs.goes_on(world)
        jobs.order("finish")
        assert [node.ends() for node in nodes] == [0, 0]
        refused = jobs.launch("c", conf=LEASE, options=STOP, endpoint=where, run_id="other")
        assert refused.ends() == USAGE
        refused.prints(r"needs a lease of more than 8.93 s, not 4 s: .*--leader-ttl")


# ------------------------------------------------------------------------------------- what is refused, what gives up


def test_worker_lease_a_lease_that_is_too_short_is_refused_with_the_numbers(jobs: JobHarness) -> None:
    jobs.daemon()
    node = jobs.launch("a", conf={"lease": "2", "heartbeat": "1"}, options=STOP)
    assert node.ends() == USAGE
    node.prints("--on-daemon-loss=stop needs a lease of more than 2.93 s, not 2 s: set --rdzv-conf lease=3")


def test_worker_lease_nodes_with_stop_and_continue_do_not_join_one_job(jobs: JobHarness) -> None:
    jobs.daemon()
    jobs.launch("a", "2", options=STOP).prints("waiting: 1 of 2 nodes")
    other = jobs.launch("b", "2")
    assert other.ends() == 2
    other.prints("--on-daemon-loss is stop in this job, continue on this node")


def test_a_launcher_leaves_when_its_daemon_is_away_for_too_long(jobs: JobHarness) -> None:
    served = jobs.daemon()
    conf = {"daemon_loss_timeout": "4"}
    node = jobs.launch("a", conf=conf)
    world = jobs.world(1)
    served.process.kill()
    served.process.wait()
    node.prints("no daemon, training continues for at most 4 s")
    assert node.ends() == RUN_AGAIN
    assert "left the job: no daemon at" in node.summary()[0]
    assert "for 4 s (daemon_loss_timeout" in node.summary()[0]
    assert not any(p.pid in world.pids for p in jobs.alive())
