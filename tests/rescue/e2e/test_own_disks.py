"""Nodes that share no folder survive a dead worker and a hang. Each one mounts its own disk at the same path."""

import re
import signal

import pytest

from tests.support import needs
from tests.support.e2e import common, sharded_jobs
from tests.support.e2e.checks import unused_snapshots
from tests.support.e2e.common import PASSED, workers
from tests.support.e2e.sharded_jobs import SLOW, WARM, assert_continued, reach, run_loop, text_of

pytestmark = pytest.mark.system(needs.root())


def own_disk(jobs, name):
    for it in (disk := jobs.directory / f"disk-{name}", jobs.directory / "out"):
        it.mkdir(exist_ok=True)
    return "unshare", "--mount", "sh", "-c", f'mount --bind "$0" "{jobs.directory}/out" && exec "$@"', str(disk)


def test_a_loop_resumes_from_the_slots_and_the_disks_of_its_nodes(jobs):
    """The script's first training has ended, so it is no longer in the slots."""
    jobs.daemon()
    result, _ = run_loop(jobs, "plain", 2, "batches", options=(), script="kinds_of_state")
    worker = ("-m", "tests.support.e2e.workers.kinds_of_state", str(jobs.directory / "out"), "batches", "stages")
    more = {"options": (*common.WARM, "--rescue"), "restarts": 2, "env": {"OMP_NUM_THREADS": "1"}}
    nodes = [
        jobs.launch(it, "2", worker=(*worker, "forward-4", "updated-9"), before=own_disk(jobs, it), **more)
        for it in "ab"
    ]
    assert [it.ends() for it in nodes] == [0, 0]
    assert [it.read_text().split() for it in jobs.directory.glob("disk-*/result")] == [result]
    assert text_of(nodes).count("the nodes share no folder") == 2
    # The script changes a large tensor early in each step, so a busy node may miss the copy of the last one.
    assert re.search(r"the snapshot of step [345] in the folder, at which this training had ended", text_of(nodes))
    assert not list(jobs.directory.rglob("*.rescue"))


def launch(jobs, name, script, *words, nproc=1, options=()):
    worker = ("-m", f"tests.support.e2e.workers.{script}", str(jobs.directory / "out"), *words)
    more = {
        "options": (*WARM, "--rescue", "--hang-timeout=8", *options),
        "restarts": 3,
        "env": {"OMP_NUM_THREADS": "1"},
    }
    return jobs.launch(name, "2", nproc=nproc, worker=worker, before=own_disk(jobs, name), **more)


def on_disks(jobs, name):
    return [word for it in jobs.directory.glob(f"disk-*/{name}") for word in it.read_text().split()]


@SLOW
@pytest.mark.parametrize(
    ("script", "kind", "faults", "nproc"),
    [
        ("kinds_of_state", "batches", "varied forward-3 forward-6 forward-9", 1),
        ("kinds_of_state", "rescue_point", "varied forward-3 forward-6 forward-9", 1),
        ("sharded_point", "dcp", "unsaved update-4 update-9", 2),
    ],
)
def test_faults_of_workers_change_no_loop(jobs, script, kind, faults, nproc):
    jobs.daemon()
    result, steps = run_loop(jobs, "plain", 2 * nproc, kind, options=(), script=script)
    nodes = [launch(jobs, it, script, kind, *faults.split(), nproc=nproc) for it in "ab"]
    assert [it.ends() for it in nodes] == [0, 0]
    assert on_disks(jobs, "result") == result
    assert len(on_disks(jobs, "steps")) <= len(steps) + 2 * faults.count("-") + unused_snapshots(text_of(nodes))
    assert text_of(nodes).count("the nodes share no folder") == 1
    assert not list(jobs.directory.rglob("*.rescue"))


@SLOW
def test_a_rehearsal_passes(jobs):
    jobs.daemon()
    worker = "-m", "tests.support.e2e.workers.kinds_of_state", str(jobs.directory / "out"), "batches"
    more = {"options": (*WARM, "--rehearse"), "worker": worker, "env": {"OMP_NUM_THREADS": "1"}}
    nodes = [jobs.launch(it, "2", before=own_disk(jobs, it), **more) for it in "ab"]
    assert [(it.ends(), PASSED in it.text()) for it in nodes] == [(0, True)] * 2
    assert "the nodes share no folder" in text_of(nodes)
    assert not list(jobs.directory.rglob("*.shards"))


@SLOW
def test_a_new_node_gets_the_checkpoint_of_a_rescue_point(jobs):
    jobs.daemon()
    words = "kinds_of_state", "rescue_point", "host", "forward-5"
    stays, dies = (launch(jobs, it, *words, nproc=2) for it in "ab")
    jobs.until(lambda: text_of([stays, dies]).count("the host may die") == 4, "step 6")
    dies.kill()
    assert [it.ends() for it in (stays, launch(jobs, "c", *words, nproc=2))] == [0, 0]
    assert sorted(map(int, on_disks(jobs, "steps"))) == list(range(1, 13))
    assert (jobs.directory / "disk-a/state.pt").read_bytes() == (jobs.directory / "disk-c/state.pt").read_bytes()


@SLOW
def test_a_new_node_gets_the_shard_of_a_rescue_point_from_the_partner(jobs):
    jobs.daemon()
    result, _ = run_loop(jobs, "plain", 2, "dcp", options=(), script="sharded_point")
    words = "sharded_point", "dcp", "unsaved", "wait-8"
    dies, stays = (
        launch(jobs, name, *words, options=("--log-level=debug", f"--node-rank={rank}"))
        for rank, name in enumerate("ab")
    )
    stays.prints("of rank 0 has arrived")
    dies.kill()
    new = launch(jobs, "c", *words)
    for name in "bc":
        (jobs.directory / f"disk-{name}/go").touch()
    assert [stays.ends(), new.ends()] == [0, 0]
    assert "in the memory of other nodes" in new.text()
    assert on_disks(jobs, "result") == result


@SLOW
@pytest.mark.parametrize("sharding", ["ddp", "fsdp2"])
def test_a_trainer_loses_at_most_two_steps_in_a_hang(jobs, sharding):
    jobs.daemon()
    more = {"sharding": sharding, "options": ("--hang-timeout=8",)}
    nodes = [sharded_jobs.launch(jobs, it, "at=7", before=own_disk(jobs, it), **more)[0] for it in "ab"]
    reach(jobs, 7)
    workers(jobs, "b", sharded_jobs.SCRIPT)[0].send_signal(signal.SIGSTOP)
    jobs.order("go")
    assert_continued(jobs, nodes, repeated=2)


@SLOW
def test_all_nodes_get_a_rescue_or_none(jobs):
    node = jobs.run(
        "a", "--standalone", "--nproc-per-node=2", "-m", "tests.support.e2e.workers.deliveries", str(jobs.directory)
    )
    assert node.ends() == 0
    for line in (
        "copied: the first",
        "a disk is full: the first",
        "trained past it: the first",
        "a node lacks it: own",
        "a rename fails: own",
    ):
        assert node.text().count(line) == 2
    assert "not all nodes can get it" in node.text()
