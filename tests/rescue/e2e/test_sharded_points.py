"""`rdzv.rescue_point()` with sharded models: the script's own code to resume gets the snapshot."""

import re
import signal
from itertools import pairwise

import pytest

from tests.support.e2e.sharded_jobs import DEEPSPEED, SLOW, WARM
from tests.support.slow import slow

FAULTS = ("update-4", "load-3", "copy-8", "save-12")


def launch(jobs, name, size, *words, folder=None, nnodes="1", options=("--rescue",), **more):
    worker = ("-m", "tests.support.e2e.workers.sharded_point", str(jobs.directory / (folder or name)), *words)
    more = {"restarts": 9, "env": {"OMP_NUM_THREADS": "1"}, "run_id": name} | more
    return jobs.launch(name, nnodes, nproc=size, options=(*WARM, *options), worker=worker, **more)


def read(jobs, folder, name):
    return path.read_text().split() if (path := jobs.directory / folder / name).exists() else []


def repeated(jobs, folder):
    """Return the number of repeated steps for each fault that has cost any."""
    steps = list(map(int, read(jobs, folder, "steps")))
    return [last + 1 - now for last, now in pairwise(steps) if now != last + 1]


def assert_as_without_faults(jobs, folder, size, *words):
    assert launch(jobs, "plain", size, *words, options=()).ends() == 0
    assert read(jobs, folder, "result") == read(jobs, "plain", "result") != []
    assert not list(jobs.directory.rglob("*.rescue"))


def assert_unchanged_by(jobs, size, words, faults, *, resumes):
    jobs.daemon()
    node = launch(jobs, "killed", size, *words.split(), *faults)
    assert node.ends() == 0
    assert node.text().count("resuming from the snapshot") >= resumes
    assert "does not continue" not in node.text()
    assert set(repeated(jobs, "killed")) <= {1, 2}
    assert_as_without_faults(jobs, "killed", size, *words.split())
    assert sorted(it.name for it in jobs.directory.glob("killed/checkpoints/*")) in ([], ["step-12", "step-6"])


def deepspeed(word):
    return pytest.param(2, word, marks=[SLOW, DEEPSPEED])


@pytest.mark.smoke
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("size", "words"),
    [
        (2, "numbered"),
        slow(3, "fixed"),
        slow(4, "tp numbered"),
        slow(2, "accelerate:fsdp2:bf16 numbered"),
        *map(deepspeed, ("accelerate:zero0", "accelerate:zero2:fp16", "accelerate:zero3:bf16 numbered")),
    ],
)
def test_kills_change_no_training(jobs, size, words):
    assert_unchanged_by(jobs, size, words, FAULTS, resumes=len(FAULTS) - 1)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("size", "sharding"), [(4, "hsdp"), (2, "tp"), (2, "accelerate:fsdp2"), deepspeed("accelerate:zero2:fp16")]
)
def test_a_kill_changes_no_training(jobs, size, sharding):
    assert_unchanged_by(jobs, size, sharding, FAULTS[:1], resumes=1)


@SLOW
@pytest.mark.parametrize("words", ["fixed", "accelerate:fsdp2", pytest.param("accelerate:zero3", marks=DEEPSPEED)])
def test_after_sigterm_another_job_without_the_flag_loads_an_ordinary_checkpoint(jobs, words):
    jobs.daemon()
    first = launch(jobs, "first", 2, words, "wait-7")
    jobs.until(lambda: "7" in read(jobs, "first", "steps"), "step 7")
    first.send(signal.SIGTERM)
    first.prints("save their step")
    (jobs.directory / "first/go").touch()
    assert first.ends() == 128 + signal.SIGTERM
    assert launch(jobs, "later", 2, words, folder="first", options=()).ends() == 0
    assert repeated(jobs, "first") == []
    assert launch(jobs, "plain", 2, words, options=()).ends() == 0
    assert read(jobs, "first", "result") == read(jobs, "plain", "result")


@SLOW
def test_a_drain_whose_save_fails_on_one_rank_ends_and_keeps_the_checkpoint_and_the_snapshot(jobs):
    jobs.daemon()
    first = launch(jobs, "first", 2, "full", "wait-7")
    jobs.until(lambda: "7" in read(jobs, "first", "steps"), "step 7")
    before = {it: it.read_bytes() for it in jobs.directory.glob("first/checkpoint/*")}
    first.send(signal.SIGTERM)
    first.prints("save their step")
    (jobs.directory / "first/go").touch()
    assert first.ends() == 128 + signal.SIGTERM
    assert "No space left on device" in first.text()
    assert {it: it.read_bytes() for it in jobs.directory.glob("first/checkpoint/*")} == before != {}
    option = next(it for it in first.text().split() if it.startswith("--rescue-from="))
    assert launch(jobs, "later", 2, folder="first", options=("--rescue", option)).ends() == 0
    assert repeated(jobs, "first") == []
    assert_as_without_faults(jobs, "first", 2)


@SLOW
def test_no_snapshot_is_taken_inside_an_accumulation(jobs):
    jobs.daemon()
    node = launch(jobs, "out", 2, "halves", "update-8", "update-12")  # step 6 has a regular save
    assert node.ends() == 0
    assert "resuming from the snapshot of step 10" in node.text()
    assert_as_without_faults(jobs, "out", 2, "halves")


@SLOW
def test_a_spare_gets_its_shard_from_the_folder(jobs):
    jobs.daemon()
    more = {"folder": "out", "nnodes": "2", "run_id": "job", "options": ("--rescue", "--rescue-bandwidth=0")}
    a, b = (launch(jobs, it, 1, "wait-4", **more) for it in "ab")
    jobs.until(lambda: "4" in read(jobs, "out", "steps"), "step 4")
    jobs.until(lambda: len(list(jobs.directory.rglob("*.shard"))) == 2, "the first write")
    b.kill()
    c = launch(jobs, "c", 1, **more)
    (jobs.directory / "out/go").touch()
    assert [a.ends(), c.ends()] == [0, 0]
    assert "resuming from the snapshot" in a.text() + c.text()
    assert_as_without_faults(jobs, "out", 2)


@SLOW
def test_fewer_ranks_load_the_snapshot(jobs):
    jobs.daemon()
    more = {"folder": "out", "nnodes": "2:3", "run_id": "job", "conf": {"last_call_timeout": "60"}}
    *nodes, lost = (launch(jobs, it, 1, "wait-4", **more) for it in "abc")
    jobs.until(lambda: "4" in read(jobs, "out", "steps"), "step 4")
    lost.kill()
    (jobs.directory / "out/go").touch()
    assert [it.ends() for it in nodes] == [0, 0]
    assert re.search("resuming from the snapshot of step [23] in the", "".join(it.text() for it in nodes))


@SLOW
def test_a_script_that_does_not_load_the_snapshot_is_named(jobs):
    jobs.daemon()
    node = launch(jobs, "out", 2, "afresh", "numbered", "update-4")
    assert node.ends() == 0
    assert "step-3, so the snapshot is not used" in node.text()
    assert not (jobs.directory / "out/checkpoints/step-3").exists()
