"""Real jobs of an unchanged script that saves its own checkpoints."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from rendezvousd.common.exit_codes import DO_NOT_RUN_AGAIN, DRAINED, RUN_AGAIN
from tests.support.e2e.harness import ALL_AT_FIRST, JobHarness, LauncherProcess
from tests.support.e2e.sharded_jobs import DEEPSPEED
from tests.support.slow import slow

SCRIPT = ("-m", "tests.support.e2e.workers.checkpointing")
RDZVCTL = Path(sys.executable).with_name("rdzvctl")


@pytest.fixture
def out(jobs: JobHarness) -> Path:
    jobs.daemon()
    return jobs.directory / "my run"


def start(jobs, out, name, nnodes="1", *args, resumes=True, **more) -> LauncherProcess:
    options = ["--start-method=zygote"]
    if resumes:
        options += [f"--checkpoint-dir={out}", "--resume-args=--resume {}"]
    return jobs.launch(name, nnodes, worker=(*SCRIPT, f"--out={out}", *args), options=options, **more)


def shows(jobs, node, pattern):
    return jobs.until(lambda: re.search(pattern, node.text(), re.DOTALL), f"{node.name} shows {pattern!r}")


def ctl(jobs, *words):
    command = [RDZVCTL, f"--endpoint={jobs.daemons[-1].endpoint}", *words]
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True, timeout=60).stdout


def repeated(text, number):
    """Return how many finished steps this round makes again."""
    rounds = re.split(r"rank 0 of \d begins after ", text)
    return int(re.findall(r"finished (\d+)", rounds[number - 1])[-1]) - int(rounds[number].partition(",")[0])


@pytest.mark.smoke
def test_finish_the_save_and_resume_from_it_without_an_alert(jobs, out):
    node = start(jobs, out, "a", "1", "--slow-at=20", "--steps=30", nproc=2, restarts=1)
    jobs.until((out / "saving").exists, "rank 0 saves")
    os.kill(int(shows(jobs, node, r"rank 1 of 2 begins after 0, pid (\d+)")[1]), signal.SIGKILL)
    node.prints("rank 0 is saving, and may finish")
    (out / "go").touch()
    assert node.ends() == 0
    assert node.printed(f"round 2 resumes from {out}/last.pt, saved .* ago")
    assert node.text().count("begins after 20,") == 2
    assert node.lines()[-1] == "job succeeded"


@pytest.mark.parametrize("is_repeated", [False, True])
def test_finish_the_save_after_a_signal_unless_it_is_repeated(jobs, out, is_repeated):
    node = start(jobs, out, "a", "1", "--slow-at=20")
    jobs.until((out / "saving").exists, "rank 0 saves")
    node.send(signal.SIGTERM)
    node.prints("rank 0 is saving")
    node.send(signal.SIGTERM) if is_repeated else (out / "go").touch()
    assert node.ends() == 128 + signal.SIGTERM
    if is_repeated:
        assert node.printed("the last save to .*last.pt did not finish")
    else:
        assert torch.load(out / "last.pt")["step"] == 20
        assert node.printed("newest checkpoint: .*last.pt of step 20")


def test_a_join_and_a_drain_come_right_after_a_save(jobs, out):
    a = start(jobs, out, "a", "1:2", "--every=400")
    shows(jobs, a, r"finished 5\.")
    b = start(jobs, out, "b", "1:2", "--every=400")
    shows(jobs, a, r"rank 0 of 2 begins after .*finished \d+20\.")
    assert "newest checkpoint: " in ctl(jobs, "status", "job")
    assert "until the script's next checkpoint" in ctl(jobs, "drain", "b", "--yes")
    assert b.ends() == DRAINED
    shows(jobs, a, r"rank 0 of 2 .*rank 0 of 1 begins after \d+,")
    assert repeated(a.text(), 3) <= 2
    assert repeated(a.text(), 2) <= 2 or not a.printed("joins after the script's next checkpoint")


@pytest.mark.parametrize("resumes", [False, True])
def test_no_overwrite_after_the_loss_of_a_node(jobs, out, resumes):
    def node(name):
        return start(jobs, out, name, "2", "--every=20", resumes=resumes, conf=ALL_AT_FIRST)

    a = node("a")
    b = node("b")
    a.prints("^round 1: ")
    jobs.until(lambda: jobs.job().checkpoint.step >= 40, "the daemon knows a second checkpoint")
    b.kill()
    b.ends()
    node("c")
    if resumes:
        first = int(shows(jobs, a, r"begins after ([1-9]\d+),")[1])
        jobs.until(lambda: jobs.job().checkpoint.step > first, "the next round saves")
        return
    assert a.ends() == DO_NOT_RUN_AGAIN
    assert torch.load(out / "last.pt")["step"] >= 40
    assert re.search(f"(?s)job failed: .*{out}/last.pt.*--resume-args", a.text())


def test_a_torn_checkpoint_is_named_with_the_last_whole_one(jobs, out):
    out.mkdir()
    for step in (10, 20):
        torch.save({"step": step, "weights": torch.zeros(1 << 16)}, out / f"step-{step}.pt")
    os.truncate(out / "step-20.pt", 100_000)
    node = start(jobs, out, "a", "1", f"--resume={out}/step-20.pt", resumes=False, restarts=9)
    assert node.ends() == DO_NOT_RUN_AGAIN
    assert node.printed(r"job failed: .*step-20.pt is incomplete .* the last whole checkpoint is .*step-10.pt")
    assert not node.printed("round 4|learned imports")


def test_a_folder_that_cannot_be_read_starts_no_worker(jobs, out):
    out.symlink_to(jobs.directory / "not mounted")
    node = start(jobs, out, "a")
    assert node.ends() == RUN_AGAIN
    assert node.printed("--checkpoint-dir=.* cannot be read, so the round does not start")


@pytest.mark.parametrize("words", ["--resume {}", "--resume"])
def test_no_round_starts_from_nothing_or_from_a_guess(jobs, out, words):
    out.mkdir()
    for rank in (0, 1):
        torch.save(
            {"model": {"weight": torch.ones(1)}, "optimizer": {"param_groups": []}}, out / f"step20_rank{rank}.pt"
        )
    resumes = (f"--checkpoint-dir={out}", f"--resume-args={words}", "--max-restarts=3")
    node = jobs.run("a", "--standalone", *resumes, "--no-python", "echo", "it gets")
    if "{}" in words:
        assert (node.ends(), "it gets" in node.text()) == (DO_NOT_RUN_AGAIN, False)
        assert node.printed("round 1 does not start: .*step20_rank0.pt, .*step20_rank1.pt")
        assert not node.printed("round 2")
    else:
        assert (node.ends(), "it gets --resume" in node.text()) == (0, True)


@pytest.mark.slow
def test_a_job_resumes_from_its_dated_folder_and_so_does_the_next_one_with_its_command(jobs, out):
    first = start(jobs, out, "a", "1", "--way=dated", "--steps=20", "--dies-at=15", restarts=1)
    assert first.ends() == 0
    assert "begins after 10," in first.text()
    second = start(jobs, out, "b", "1", "--way=dated", "--steps=20", "--dies-at=15", run_id="second")
    assert second.ends() == 0
    assert re.match(r"job succeeded; it has made no step after .*/step-20.pt of an earlier job", second.lines()[-1])


@pytest.mark.slow
def test_no_overwrite_by_a_script_that_ignores_its_words(jobs, out):
    node = start(jobs, out, "a", "1", "--ignores-resume", "--dies-at=25", restarts=3)
    assert node.ends() == DO_NOT_RUN_AGAIN
    assert torch.load(out / "last.pt")["step"] == 20


def test_finish_the_save_on_all_nodes(jobs, out):
    a, b = (start(jobs, out, name, "2", "--slow-at=10", "--way=barrier", conf=ALL_AT_FIRST) for name in "ab")
    jobs.until((out / "saving").exists, "rank 0 saves")
    saver = a if "rank 0 of" in a.text() else b
    other = b if saver is a else a
    saver.send(signal.SIGTERM)
    other.prints("another node is saving")
    (out / "go").touch()
    assert saver.ends() == 128 + signal.SIGTERM
    assert torch.load(out / "after-barrier.pt")["step"] == 10


def test_ranks_that_resume_from_different_steps_are_named(jobs, out):
    net = torch.nn.parallel.DataParallel(torch.nn.Linear(32, 32))
    for rank, step in enumerate((30, 20)):
        (out / f"disk{rank}").mkdir(parents=True)
        state = {"step": step, "model": net.state_dict(), "optimizer": torch.optim.Adam(net.parameters()).state_dict()}
        torch.save(state, out / f"disk{rank}/step-{step}.pt")
    node = start(jobs, out, "a", "1", "--resume=own disk", resumes=False, nproc=2)
    node.prints("resumed from different steps: from .*disk1/step-20.pt and from .*disk0/step-30.pt")


@pytest.mark.parametrize("way", ["safetensors", slow("dcp"), "thread", slow("process")])
def test_each_way_to_save_is_seen(jobs, out, way):
    start(jobs, out, "a", "1", f"--way={way}", resumes=False).prints("^round 1: ")
    jobs.until(lambda: jobs.job().checkpoint.step, "a checkpoint is known")
    saved = jobs.job().checkpoint
    assert Path(saved.path).name.removesuffix(".safetensors") == f"step-{saved.step}"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("framework", "name"),
    [
        ("trainer", "checkpoint-{}"),
        ("lightning", "epoch=0-step={}.ckpt"),
        ("accelerate", "step_{}"),
        pytest.param("deepspeed", "global_step{}", marks=DEEPSPEED),
    ],
)
def test_a_framework_restarts_right_after_a_checkpoint_and_resumes_from_it(jobs, out, framework, name):
    worker = ("-m", "tests.support.e2e.workers.saving_frameworks", framework, str(out))
    node = jobs.launch(
        "a", worker=worker, options=["--start-method=zygote", f"--checkpoint-dir={out}", "--resume-args={}"]
    )
    node.prints("^round 1: ")
    jobs.until(lambda: jobs.job().checkpoint.step, "a checkpoint is known")
    assert "SIGTERM" not in ctl(jobs, "restart", "job", "--grace=5min", "--yes")
    node.prints("round 1 is over: .*the script has just saved a checkpoint")
    resumed = node.prints("round 2 resumes from (.*), saved")[1]
    jobs.until(lambda: jobs.job().checkpoint.round == 2, "the next round saves")
    saved = jobs.job().checkpoint
    assert saved.path == str(out / name.format(saved.step))
    assert resumed == str(out / name.format(saved.step - saved.mark))
    assert not node.printed("warning: ")


@pytest.mark.parametrize("has_handler", [False, True])
def test_the_warning_of_a_scheduler_goes_only_to_workers_that_handle_it(jobs, out, has_handler):
    node = start(jobs, out, "a", "1", *(["--handles-usr1"] if has_handler else []))
    shows(jobs, node, r"finished 1\.")
    node.send(signal.SIGUSR1)
    if has_handler:
        jobs.until((out / "warned").exists, "the handler runs")
    else:
        node.prints("got SIGUSR1, which no worker handles")
    step = int(re.findall(r"finished (\d+)\.", node.text())[-1])
    shows(jobs, node, rf"finished {step + 20}\.")
