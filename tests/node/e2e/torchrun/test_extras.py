"""What few users of torchrun need, with torch's own side of it."""

from __future__ import annotations

import json
import os
import sys

import pytest

from tests.support.e2e.harness import JobHarness
from tests.support.paths import python_path
from tests.support.slow import slow

TIMED = """
import os, signal
import torch.distributed.elastic.timer as timer

timer.configure(timer.FileTimerClient(os.environ["TORCHELASTIC_TIMER_FILE"]))
with timer.expires(after=3600, scope="quick"):
    pass
if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
    with timer.expires(after=0.2, scope="stuck"):
        signal.pause()
"""


def test_a_worker_whose_timer_expires_is_killed_and_restarted(jobs: JobHarness) -> None:
    script = jobs.directory / "timed.py"
    script.write_text(TIMED)
    node = jobs.run(
        "a", "--max-restarts=1", "--start-method=zygote", str(script), env={"TORCHELASTIC_ENABLE_FILE_TIMER": "1"}
    )
    assert node.ends() == 0
    assert node.printed(r"a timer of worker process \d+ has expired \(stuck\): SIGKILL")
    assert node.printed("was killed by SIGKILL|SIGKILL$")
    assert not node.printed("quick")


# A process is in uninterruptible sleep while a child that it made with CLONE_VFORK runs.
SLEEPER = """
import ctypes, os, platform, signal, time

if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
    clone, with_vfork = {"x86_64": 56, "aarch64": 220}[platform.machine()], 0x4000
    if ctypes.CDLL(None).syscall(clone, with_vfork | signal.SIGCHLD, 0, 0, 0, 0) == 0:
        time.sleep(600)
"""


@pytest.mark.torch(False)
def test_a_worker_in_uninterruptible_sleep_is_named_and_restarted(jobs: JobHarness) -> None:
    script = jobs.directory / "sleeper.py"
    script.write_text(SLEEPER)
    node = jobs.run("a", "--max-restarts=1", str(script), env={"TORCHELASTIC_UNINTERRUPTIBLE_STATE_TIMEOUT": "1.5"})
    assert node.ends() == 0
    assert node.printed("round 1 is over: rank 0 on .* hangs")
    assert node.printed("in uninterruptible sleep")


# torch's own module selects the CPUs. Only what it asks about GPUs has an answer here: two of them, on one NUMA node.
TWO_GPUS = """
import torch.numa.binding as binding

binding._get_gpu_count = binding._get_device_count = lambda: 2  # the names up to torch 2.13, and the later ones
binding._get_numa_node_index_for_gpu_index = binding._get_numa_node_index_for_device_index = lambda **_: 0
binding._get_logical_cpu_indices_sharing_same_physical_core_as = lambda logical_cpu_index: {logical_cpu_index}
"""


@pytest.mark.skipif(len(os.sched_getaffinity(0)) < 2, reason="needs two CPUs")
@pytest.mark.parametrize("method", [slow("exec"), "zygote"])
@pytest.mark.torch(False)  # only the query loads the real one
def test_workers_run_on_the_cpus_that_torch_selects(jobs: JobHarness, method: str) -> None:
    (jobs.directory / "sitecustomize.py").write_text(TWO_GPUS)
    python = jobs.directory / "python"
    python.write_text(
        f'#!/bin/sh\ncase "$*" in *torch.numa*) export PYTHONPATH={python_path(jobs.directory)};; esac\n'
        f'exec {sys.executable} "$@"\n'
    )
    python.chmod(0o755)
    script = jobs.directory / "where.py"
    script.write_text("import os; print('cpus', sorted(os.sched_getaffinity(0)))")
    options = ("--numa-binding=exclusive", "--nproc-per-node=2", f"--start-method={method}")
    node = jobs.run("a", *options, str(script), env={"PYTHON_EXEC": str(python)})
    assert node.ends() == 0
    found = [line.partition("cpus ")[2] for line in node.text().splitlines() if "cpus [" in line]
    assert len(found) == 2
    first, second = (set(line.strip("[]").split(", ")) for line in found)
    assert first
    assert second
    assert not first & second


PLUGIN = """
from torch.distributed.elastic.multiprocessing import DefaultLogsSpecs

class Specs(DefaultLogsSpecs):
    def reify(self, envs):
        found = super().reify(envs)
        for rank, env in envs.items():
            found.stdouts[rank] = f"{self.root_log_dir}/{env['ROLE_NAME']}-{env['RANK']}.txt"
        return found
"""


def test_a_plugin_places_the_log_files(jobs: JobHarness) -> None:
    packages, logs = jobs.directory / "packages", jobs.directory / "logs"
    (packages / "mine-1.dist-info").mkdir(parents=True)
    (packages / "mine-1.dist-info/entry_points.txt").write_text("[torchrun.logs_specs]\nmine = mine:Specs\n")
    (packages / "mine.py").write_text(PLUGIN)
    script = jobs.directory / "speak.py"
    script.write_text("import os, sys; print('out', os.environ['RANK']); print('err', file=sys.stderr)")
    options = ("--logs-specs=mine", f"--log-dir={logs}", "--role=trainer", "--redirects=0:1", "--tee=1:1")
    node = jobs.run("a", "--nproc-per-node=2", *options, str(script), env={"PYTHONPATH": str(packages)})
    assert node.ends() == 0
    assert [(logs / f"trainer-{rank}.txt").read_text() for rank in (0, 1)] == ["out 0\n", "out 1\n"]
    assert node.text().count("err\n") == 2
    assert "out 1\n" in node.text()
    assert "out 0\n" not in node.text()


def test_torchs_handler_gets_the_events(jobs: JobHarness) -> None:
    script = jobs.directory / "fails_once.py"
    script.write_text("import os; os.environ['TORCHELASTIC_RESTART_COUNT'] == '0' and exit(7)")
    node = jobs.run("a", "--event-log-handler=console", "--max-restarts=1", str(script))
    assert node.ends() == 0
    events = [json.loads(line) for line in node.text().splitlines() if line.startswith('{"name": "torchelastic.')]
    found = [(event["source"], event["metadata"]["state"]) for event in events]
    worker, agent = "WORKER", "AGENT"
    assert found == [
        (worker, "START"),
        (worker, "FAILED"),
        (worker, "START"),
        (worker, "SUCCEEDED"),
        (agent, "SUCCEEDED"),
    ]
    assert json.loads(events[1]["metadata"]["metadata"])["exit_code"] == [7]


@pytest.mark.slow
def test_an_unknown_handler_is_named(jobs: JobHarness) -> None:
    (jobs.directory / "ends.py").touch()
    node = jobs.run("a", "--event-log-handler=mine", str(jobs.directory / "ends.py"))
    assert node.ends() == 0
    assert node.printed("--event-log-handler=mine has failed: KeyError: 'mine'")


@pytest.mark.torch(False)
def test_a_node_leaves_after_the_exit_barrier_timeout_and_the_job_succeeds(jobs: JobHarness) -> None:
    jobs.daemon()
    options = ["--exit-barrier-timeout=0", "--log-line-prefix-template=${hostname}/${rank}: ", "--tee=1", "--no-python"]
    done = jobs.directory / "done"
    a = jobs.launch("a", "2", options=[*options, "--node-rank=0"], worker=["echo", "hi"])
    b = jobs.launch(
        "b", "2", options=["--no-python"], worker=["sh", "-c", f"until test -e {done}; do sleep 0.05; done"]
    )
    assert a.ends() == 0
    assert f"{os.uname().nodename}/0: hi" in a.text()
    done.touch()
    assert b.ends() == 0
    assert not b.printed("round 1 is over")
