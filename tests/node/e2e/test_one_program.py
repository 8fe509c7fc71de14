"""A job trains one program in one world: what needs real launchers and workers."""

import signal
import sys

import psutil
import pytest

from tests.support.e2e.harness import STAND_IN, frozen

WAITS = """
import os, time
here = os.environ["HARNESS_DIR"]
print("version", VERSION, "runs", flush=True)
while not os.path.exists(here + "/go"):
    time.sleep(0.05)
"""
SETS_LATE = """
import gc, os, sys
os.environ["NPY_DISABLE_" + "CPU_FEATURES"] = ""
import numpy
sys.exit(3 if gc.get_freeze_count() else 0)
"""


def script(jobs, folder, version):
    (jobs.directory / folder).mkdir(exist_ok=True)
    (path := jobs.directory / folder / "train.py").write_text(WAITS.replace("VERSION", str(version)))
    return (str(path),)


@pytest.mark.torch(False)
def test_a_node_waits_outside_until_it_has_the_script_of_the_others(jobs):
    jobs.daemon()
    a = jobs.launch("a", "2", worker=script(jobs, "a", 1))
    a.prints("1 of 2 nodes joined")
    b = jobs.launch("b", "2", worker=script(jobs, "b", 2))
    b.prints("b waits outside with another train.py than a")
    script(jobs, "b", 1)
    jobs.until(lambda: "version 1 runs" in a.text() and "version 1 runs" in b.text(), "both run")
    late = jobs.launch("c", "2", worker=(*script(jobs, "a", 1), "--lr=2"))
    assert late.ends() == 2
    assert late.printed("this node has other arguments than a, b")
    (jobs.directory / "go").touch()
    assert (a.ends(), b.ends()) == (0, 0)


@pytest.mark.torch(True)
@pytest.mark.slow
def test_a_late_variable_makes_the_job_start_new_processes_without_a_restart(jobs):
    (path := jobs.directory / "train.py").write_text(SETS_LATE)
    jobs.daemon()
    nodes = [jobs.launch(name, "2", options=["--start-method=zygote"], worker=[str(path)]) for name in "ab"]
    assert [node.ends() for node in nodes] == [0, 0]
    assert all(node.printed("the workers now start as new processes") for node in nodes)
    assert not any(node.printed("round 3|learned imports") for node in nodes)


@pytest.mark.torch(False)
@pytest.mark.slow
@pytest.mark.timeout(300)
def test_workers_and_their_children_are_paused_only_without_signs_and_go_on_afterwards(jobs):
    daemon = jobs.daemon()
    worker = ("--no-python", "sh", "-c", f"setsid {sys.executable} {script(jobs, '', 1)[0]} & wait")
    a, b = (jobs.launch(name, "2", conf={"lease": "600", "heartbeat": "1"}, worker=worker) for name in "ab")
    jobs.until(lambda: "runs" in a.text() and "runs" in b.text(), "both run")
    workers = [it for it in jobs.alive("a", "train.py") if "--nnodes=2" not in it.cmdline()]
    with frozen(daemon):
        a.prints("no daemon")
        with frozen(b):
            jobs.until(lambda: a.printed("the workers are paused"), "a pauses")
            jobs.until(lambda: {it.status() for it in workers} == {psutil.STATUS_STOPPED}, "all are halted")
        a.prints("its workers go on after a pause")
        (jobs.directory / "go").touch()
        jobs.until(lambda: not any(map(psutil.Process.is_running, workers)), "they finish")
    assert (a.ends(), b.ends(), len(workers)) == (0, 0, 2)
    assert not a.printed("round 2")


@pytest.mark.torch(False)
def test_launchers_of_one_srun_need_a_size(jobs):
    env = {"SLURM_STEP_NUM_NODES": "2", "SLURM_STEP_NUM_TASKS": "2"}
    refused = jobs.run("a", *STAND_IN, env=env)
    assert refused.ends() == 2
    assert "srun has started 2 launchers" in refused.text()
    alone = jobs.run("a", "--standalone", *STAND_IN, env=env)
    jobs.world(1)
    alone.send(signal.SIGTERM)
    assert alone.ends() == 143
