"""Real ranks that save only some steps. tests/rescue/unit/worker/test_interval.py has the cases of a single one."""

import re
import signal
import subprocess

import pytest

from tests.support.e2e.harness import RDZVRUN
from tests.support.e2e.rescue_plans import differences, plan_of, with_gaps

BOTH = pytest.mark.parametrize("kind", ["loop", "trainer"])


def start(jobs, name, kind, events, *options):
    preloaded = "transformers.trainer" if kind == "trainer" else "torch._dynamo"
    rescue = ("--rescue", f"--rescue-dir={jobs.directory}/rescues", *options) if options else ()
    line = ("--nproc-per-node=2", "--start-method=zygote", f"--preload={preloaded}", *rescue)
    worker = ("-m", "tests.support.e2e.workers.interval_user", kind, str(jobs.directory), *events.split())
    return jobs.run(name, *line, *worker, env={"OMP_NUM_THREADS": "1"})


def result_of(node):
    assert node.ends() == 0
    assert not re.search("went back|differs|not checked|is off|would now cost|steps apart", node.text())
    return re.search(r"result (\S+)", node.text())[1]


def resumed_steps(node):
    return list(map(int, re.findall(r"resuming from the \w+ of step (\d+)", node.text())))


def test_a_save_on_one_rank_brings_a_saved_step_and_a_nan_in_an_unsaved_step_is_retried(jobs):
    events = "save:1:40 kill:1:70 nan:2:100 save:2:110"
    node = start(jobs, "faulty", "loop", events, "--rescue-interval=600", "--max-restarts=1")
    result_of(node)
    assert node.text().count("are the same as before the failure") == 2
    after_save, before_nan = resumed_steps(node)
    assert 40 <= after_save < before_nan < 70
    assert "step 110 has gradients that are not finite; its update was refused" in node.text()
    assert "the steps since the last snapshot have left weights that are not finite" in node.text()


@pytest.mark.slow
@BOTH
def test_a_job_saves_fewer_steps_when_it_is_healthy_and_each_one_again_after_a_fault(jobs, kind):
    wanted = result_of(start(jobs, "plain", kind, ""))
    node = start(jobs, "faulty", kind, "age:1:20 kill:1:60 kill:2:80 age:3:100 kill:3:140", "--max-restarts=3")
    assert result_of(node) == wanted
    healthy, troubled, healthy_again = resumed_steps(node)
    assert (19 <= healthy < 35, 78 <= troubled < 80, 99 <= healthy_again < 115) == (True, True, True)
    assert node.text().count("so it saves fewer steps from now on") == 2


@pytest.mark.slow
@BOTH
def test_the_status_shows_the_interval_and_a_stop_saves_its_own_step(jobs, kind):
    daemon = jobs.daemon()
    options = ("--rescue-interval=60", f"--rdzv-endpoint={daemon.endpoint}", "--rdzv-id=job")
    node = start(jobs, "stopped", kind, "crawl:1:30", *options)
    jobs.until(lambda: "step 31." in node.text(), "step 31")
    jobs.until(lambda: re.search(r"a step is saved every .*, which takes \d+ ms", status_of(daemon)), "the interval")
    node.send(signal.SIGTERM)
    assert node.ends() == 128 + signal.SIGTERM
    last = re.findall(r"step (\d+)\.\n", node.text())[-1]
    assert f"all ranks have copied step {last}" in node.text()


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["loop", "trainer"])
def test_a_stop_writes_the_snapshot_at_hand_beside_a_long_step_and_then_the_last_one(jobs, kind):
    node = start(jobs, "stopped", kind, "wait:1:30", "--rescue-interval=600", "--drain-grace=600")
    jobs.until(lambda: "step 30." in node.text(), "step 30")
    node.send(signal.SIGTERM)
    assert 1 < int(node.prints(r"has rescued step (\d+)")[1]) < 29
    (jobs.directory / "go-on-30").touch()
    assert node.ends() == 93
    assert node.printed(f"has rescued step {30 if kind == 'loop' else 31}:")


@pytest.mark.slow
def test_a_warned_node_writes_without_its_daemon(jobs):
    daemon = jobs.daemon()
    options = ("--drain-grace=600", f"--rdzv-endpoint={daemon.endpoint}", "--rdzv-id=job", "--host-daemon=never")
    node = start(jobs, "cut", "loop", "crawl:1:10", *options)
    jobs.until(lambda: "step 12." in node.text(), "step 12")
    daemon.process.kill()
    node.send(signal.SIGTERM)
    assert int(node.prints(r"has rescued step (\d+)")[1]) >= 10


@pytest.mark.slow
def test_a_stop_in_the_first_step_of_a_resumed_loop_saves_that_step(jobs):
    node = start(
        jobs, "stopped", "loop", "kill:1:9 wait:2:7 wait:2:8 wait:2:9", "--max-restarts=1", "--drain-grace=600"
    )
    jobs.until(lambda: resumed_steps(node), "the resume")
    first = resumed_steps(node)[0] + 1
    jobs.until(lambda: f"step {first}." in node.text().partition("resuming from")[2], "the first step")
    node.send(signal.SIGTERM)
    node.prints("the workers stop after this step")
    node.prints(f"has rescued step {first - 1}:|has rescued step {first}:")
    for step in (7, 8, 9):
        (jobs.directory / f"go-on-{step}").touch()
    assert node.ends() == 93
    assert node.printed(f"all ranks have copied step {first}")


def status_of(daemon):
    command = [RDZVRUN.with_name("rdzvctl"), f"--endpoint={daemon.endpoint}", "status", "job"]
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_a_request_reaches_all_ranks_of_a_large_job(jobs):
    jobs.daemon()
    fixed = {"loaders": 0, "persistent": False, "calls": 1, "style": "epochs", "by_epoch": False, "early": False}
    faults = [
        {"kind": kind, "call": 0, "step": at, "place": "begin", "rank": 3} for at, kind in ((5, "kill"), (9, "drain"))
    ]
    plan = plan_of(1, "batches", (2, 2), large_job=True, evaluates_alone=True, faults=faults, **fixed)
    assert differences(jobs, [with_gaps(plan)]) == []
