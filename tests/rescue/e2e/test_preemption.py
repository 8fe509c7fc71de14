"""A job with --rescue saves its step at SIGTERM (Save first), and its requeue knows where (Trainings)."""

import json
import re
import signal
from contextlib import suppress

import psutil
import pytest

from tests.support.e2e.step_logs import reach, steps
from tests.support.slow import slow

SLOW = pytest.mark.slow


def start(jobs, name, kind, *words, options=(), **env):
    script = ("-m", "tests.support.e2e.workers.preempted", kind, str(jobs.directory / name), *words)
    return jobs.run(name, "--rescue", "--nproc-per-node=2", *options, *script, env={"OMP_NUM_THREADS": "1", **env})


def preempt(jobs, node):
    """Signal all processes of the node, as Slurm and systemd do. The launcher is the last one, which is the worst."""
    reach(jobs, 3)
    launcher = psutil.Process(node.process.pid)
    for process in [*launcher.children(recursive=True), launcher]:
        with suppress(psutil.NoSuchProcess):
            process.send_signal(signal.SIGTERM)
    assert node.ends() == 128 + signal.SIGTERM
    *_, last = re.findall(r"has rescued step (\d+)", node.text())  # the snapshot at hand may come first
    assert int(last) - steps(jobs)[0][-1] in (0, 1)


@pytest.mark.parametrize(
    ("kind", "method"),
    [("loop", "zygote"), slow("loop", "exec"), slow("trainer", "zygote"), slow("lightning", "zygote")],
)
def test_sigterm_to_all_processes_saves_the_step(jobs, kind, method):
    preempt(jobs, start(jobs, "a", kind, options=(f"--start-method={method}",)))


@SLOW
def test_sigterm_in_a_long_step_saves_the_step_before(jobs):
    preempt(jobs, start(jobs, "a", "loop", "long"))


@SLOW
@pytest.mark.parametrize("to_all", [False, True])
@pytest.mark.parametrize("kind", ["loop", "trainer", "lightning"])
def test_own_handler_runs_once_and_the_script_ends_by_itself(jobs, kind, to_all):
    node = start(jobs, "a", kind, "handler")
    reach(jobs, 3)
    launcher = psutil.Process(node.process.pid)
    for process in [*launcher.children(recursive=True) * to_all, launcher]:
        process.terminate()
    assert node.ends() == 128 + signal.SIGTERM
    assert {it.read_text() for it in jobs.directory.glob("handled-*")} == {"1"}
    assert kind == "lightning" or "the script has saved" in node.text()  # Lightning ends at the signal
    assert to_all or not node.printed("exited with code 3")
    if kind == "loop":
        assert to_all or node.printed("has rescued step")
    elif not to_all:  # the workers write their shards before the handler runs
        (step,) = re.findall(r"all ranks have copied step (\d+)", node.text())
        assert len(list(jobs.directory.glob(f".a.rescue/*.shards/*-step-{step}-*/*.shard"))) == 2


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["batches", "loop", "trainer"])
def test_own_handler_saves_although_one_rank_is_late_at_the_stop(jobs, kind):
    node = start(jobs, "a", kind, "handler", "late", options=(f"--rescue-dir={jobs.directory / 'kept'}",))
    reach(jobs, 3)
    node.send(signal.SIGTERM)
    assert node.ends() == 128 + signal.SIGTERM
    assert node.text().count("the script has saved") == 2


@SLOW
def test_a_requeued_job_learns_where_its_step_was_saved_and_its_success_removes_that(jobs):
    kept = jobs.directory / "kept"
    slurm = {"options": (f"--rescue-dir={kept}",), "SLURM_JOB_ID": "7"}
    preempt(jobs, start(jobs, "a", "loop", **slurm))
    [path] = kept.glob(".rdzv-runs/*.json")
    assert len(trainings := json.loads(path.read_text())["trainings"]) == 1
    node = start(jobs, "a", "loop", SLURM_RESTART_COUNT="1", **slurm)
    assert node.ends() == 0
    assert '"continues": true' in node.text()
    assert json.dumps({"trainings": trainings})[1:] in node.text()
    assert not path.exists(), "only a run id would stay"
