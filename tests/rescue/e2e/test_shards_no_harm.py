"""Snapshots of shards in a real cgroup and on a real disk that are too small: a line names the loss, and the job
trains on."""

import contextlib
import os
import re
import signal
import subprocess
from pathlib import Path

import pytest

from tests.support import needs
from tests.support.e2e.common import small_disk
from tests.support.e2e.harness import until

pytestmark = pytest.mark.slow

STATE_BYTES = 16 * 1025 * 1024 * 12


def launch(jobs, folder, *words, before, options=(), name="a"):
    if name == "a":
        jobs.daemon()
    worker = ("-m", "tests.support.e2e.workers.sharded_large", str(folder), *words)
    # Otherwise the script's own heap grows by two states after its first step.
    env = {"OMP_NUM_THREADS": "1", "MALLOC_MMAP_THRESHOLD_": "131072"}
    more = {"restarts": 1, "env": env, "worker": worker, "before": before}
    return jobs.launch(name, "1", nproc=2, run_id=name, options=("--rescue", *options), **more)


def reach(jobs, node, step):
    jobs.until(lambda: node.text().count(f"has made step {step}\n") == 2, f"step {step}")


@pytest.fixture
def cgroup():
    """Yield a new memory cgroup below that of this process. Version 2 allows none below a cgroup with processes."""
    own = re.search(r"^\d+:memory:/(.*)$", Path("/proc/self/cgroup").read_text(), re.MULTILINE)
    if own is None or not os.access(parent := Path("/sys/fs/cgroup/memory", own[1]), os.W_OK):
        pytest.skip("needs a writable memory cgroup of version 1")
    (path := parent / f"rdzv-test-{os.getpid()}").mkdir()
    yield path
    for pid in (path / "cgroup.procs").read_text().split():
        with contextlib.suppress(ProcessLookupError):
            os.kill(int(pid), signal.SIGKILL)
    until(lambda: not (path / "cgroup.procs").read_text(), "the cgroup is empty")
    path.rmdir()


@pytest.mark.system(needs.root())
@pytest.mark.parametrize(
    ("states", "line", "resumes"),
    [
        (5.0, "memory for only 2 copies .* also repeats the steps of that pause", True),
        (3.0, "memory for only one copy .* goes back to the last write", True),
        (1.5, "cannot save this training: one copy .* repeats the steps since the script's last checkpoint", False),
    ],
    ids=["two slots", "one slot", "none"],
)
def test_a_job_in_a_small_cgroup_trains_on(jobs, cgroup, states, line, resumes):
    enter = ("sh", "-c", 'echo $$ > "$0" && exec "$@"', str(cgroup / "cgroup.procs"))
    node = launch(jobs, jobs.directory, "at=1", "kill", before=enter)
    reach(jobs, node, 1)
    used = int(re.search(r"^total_rss (\d+)", (cgroup / "memory.stat").read_text(), re.MULTILINE)[1])
    (cgroup / "memory.limit_in_bytes").write_text(str(used + int(states * STATE_BYTES)))
    jobs.order("go")
    assert node.ends() == 0
    assert re.search(line, node.text().partition("round 1 is over")[0])
    assert ("resuming from the snapshot" in node.text()) is resumes
    assert "oom_kill 0" in (cgroup / "memory.oom_control").read_text()


@pytest.mark.system(needs.root())
@pytest.mark.parametrize(
    ("words", "spare", "lines"),
    [
        ("peak", 1.4e9, "has run short of memory, so the slots"),
        ("start kill", 1.2e9, "the workers need that memory at their start.*snapshot of step . in the folder"),
        ("peak sudden", 1.4e9, "killed for lack of memory; the slots of --rescue held.*of step . in the folder"),
    ],
    ids=["in a step", "at the start", "too sudden"],
)
def test_slots_give_way_to_a_peak_of_the_script(jobs, cgroup, words, spare, lines):
    enter = ("sh", "-c", 'echo $$ > "$0" && exec "$@"', str(cgroup / "cgroup.procs"))
    probe = launch(jobs, jobs.directory, "at=1", before=enter)
    reach(jobs, probe, 1)
    used = int(re.search(r"^total_rss (\d+)", (cgroup / "memory.stat").read_text(), re.MULTILINE)[1])
    jobs.order("go")
    assert probe.ends() == 0
    (cgroup / "memory.limit_in_bytes").write_text(str(used + int(spare)))
    node = launch(jobs, jobs.directory, *words.split(), before=enter)
    assert node.ends() == 0
    assert re.search(lines, node.text(), re.DOTALL)
    assert ("oom_kill 0" in (cgroup / "memory.oom_control").read_text()) != ("sudden" in words)


@pytest.mark.system(needs.root() or needs.program("nsenter"))
def test_a_launcher_that_leaves_a_small_disk_writes_its_shards_and_the_next_job_can_save(jobs):
    with small_disk(disk := jobs.directory / "disk", size=str(int(2.5 * STATE_BYTES))) as inside:
        node = launch(jobs, disk, "at=5", "save", before=inside)
        reach(jobs, node, 5)
        assert re.search("cannot write the shards .* If a node dies or leaves, the job repeats", node.text())
        node.send(signal.SIGTERM)
        jobs.order("go")
        assert node.ends() == 128 + signal.SIGTERM
        assert subprocess.check_output([*inside, "find", disk, "-name", "*.shard"])
        path = re.findall(r"--rescue-from=[^\s;]+", node.text())[-1]
        subprocess.run([*inside, "find", disk, "-name", "checkpoint-4-*", "-delete"], check=True)
        later = launch(jobs, disk, "save", before=inside, options=[path], name="later")
        assert later.ends() == 0
        assert "resuming from the snapshot" in later.text()


@pytest.mark.system(needs.root() or needs.program("nsenter"))
def test_snapshots_give_way_to_checkpoints_that_fill_the_disk(jobs):
    with small_disk(disk := jobs.directory / "disk", size=str(int(3.2 * STATE_BYTES))) as inside:
        node = launch(jobs, disk, "save", "kill", before=inside)
        assert node.ends() == 0
        first, _, second = node.text().partition("round 1 is over")
        assert "is removed, so that the disk has room for the script's own files" in first
        assert "resuming from the snapshot of step" in second
        assert len(subprocess.check_output([*inside, "find", disk, "-name", "checkpoint-*"]).split()) == 6
