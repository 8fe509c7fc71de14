"""Nodes that share no folder survive a dead worker and a hang. Each one mounts its own disk at the same path."""

import signal

import pytest

from tests import needs
from tests.e2e import test_shards
from tests.e2e.test_shards import SLOW, WARM, assert_continued, reach, run_loop, text_of, workers

pytestmark = [SLOW, pytest.mark.system(needs.root())]


def own_disk(jobs, name):
    for it in (disk := jobs.directory / f"disk-{name}", jobs.directory / "out"):
        it.mkdir(exist_ok=True)
    return "unshare", "--mount", "sh", "-c", f'mount --bind "$0" "{jobs.directory}/out" && exec "$@"', str(disk)


def test_a_loop_resumes_from_the_slots_and_the_disks_of_its_nodes(jobs):
    """The script's first training has ended, so it is no longer in the slots."""
    jobs.daemon()
    result, _ = run_loop(jobs, "plain", 2, "batches", options=(), script="kinds_of_state")
    worker = ("-m", "tests.e2e.workers.kinds_of_state", str(jobs.directory / "out"), "batches", "stages")
    more = {"options": (*WARM, "--rescue"), "restarts": 2, "env": {"OMP_NUM_THREADS": "1"}}
    nodes = [
        jobs.launch(it, "2", worker=(*worker, "forward-4", "updated-9"), before=own_disk(jobs, it), **more)
        for it in "ab"
    ]
    assert [it.ends() for it in nodes] == [0, 0]
    assert [it.read_text().split() for it in jobs.directory.glob("disk-*/result")] == [result]
    assert text_of(nodes).count("the nodes share no folder") == 2
    assert "the snapshot of step 5 in the folder" in text_of(nodes)
    assert not list(jobs.directory.rglob("*.rescue"))


@pytest.mark.parametrize("sharding", ["ddp", "fsdp2"])
def test_a_trainer_loses_at_most_two_steps_in_a_hang(jobs, sharding):
    jobs.daemon()
    more = {"sharding": sharding, "options": ("--hang-timeout=8",)}
    nodes = [test_shards.launch(jobs, it, "at=7", before=own_disk(jobs, it), **more)[0] for it in "ab"]
    reach(jobs, 7)
    workers(jobs, "b", test_shards.SCRIPT)[0].send_signal(signal.SIGSTOP)
    jobs.order("go")
    assert_continued(jobs, nodes, repeated=2)
