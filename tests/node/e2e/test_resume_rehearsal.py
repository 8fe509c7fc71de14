"""`rdzvrun --rehearse-resume` in real jobs. tests/node/unit/rehearsal has the cause of each planted fault."""

import os

import pytest
import torch

from tests.support.e2e.common import WARM_ENV
from tests.support.e2e.harness import RDZVRUN
from tests.support.paths import ROOT
from tests.support.slow import slow

WORKERS = ROOT / "tests/support/e2e/workers"
SCRIPT = str(WORKERS / "resuming.py")
PASSED = "rehearsal passed: the script resumes from its checkpoint of step "


@pytest.fixture
def project(jobs):
    (folder := jobs.directory / "project").mkdir()
    return folder


def rehearse(jobs, project, *arguments, name="a"):
    return jobs.start(name, str(RDZVRUN), "--rehearse-resume", *arguments, env=WARM_ENV, directory=project)


def test_a_sound_resume_passes_with_its_costs_and_leaves_what_it_names(jobs, project):
    node = rehearse(jobs, project, "--standalone", "--nproc-per-node=2", "--outcome-file=outcome", SCRIPT, "dropout")
    assert node.ends() == 0
    assert f"{PASSED}11, on 2 ranks and in 3 compared steps\n  bit-equal: weights, optimizer," in node.text()
    assert node.printed("training until the first checkpoint")
    assert "a save takes" in node.text()
    assert "a restart takes" in node.text()
    assert node.text().endswith("the rehearsal leaves out/checkpoint.pt; the real job may resume from there\n")
    assert os.listdir(project) == ["out"]


@pytest.mark.parametrize(
    ("words", "code", "text"),
    [
        ("elsewhere", 1, "/out/checkpoint.pt; it looked for "),
        slow("never-loads", 1, "after a restart, the script starts from nothing"),
        slow("unloadable", 1, "the script fails when it resumes"),
        slow("unloadable swallows", 1, "the script's load fails, and it goes on from nothing"),
        slow("head", 1, "the resume loses the weights\n"),
        slow("99", 1, "the script ended without a checkpoint,"),
        slow("32", 1, "the script ended without 3 steps after a checkpoint"),
        slow("dropout random", 0, "the random state of torch differs on rank 0"),
        slow("compiled", 0, "not compared: the inputs"),
        slow("thread", 0, PASSED),
    ],
)
def test_the_verdict_of_one_rank(jobs, project, words, code, text):
    node = rehearse(jobs, project, "--standalone", SCRIPT, *words.split())
    assert (node.ends(), text in node.text()) == (code, True)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("word", "code", "text"), [("thread", 0, PASSED), ("moments-of-rank-0", 1, "(missing), on rank 1 in step 12")]
)
def test_all_nodes_have_the_same_verdict(jobs, project, word, code, text):
    options = ("--nnodes=2", f"--rdzv-endpoint={jobs.daemon().endpoint}", "--rdzv-id=job")
    nodes = [rehearse(jobs, project, *options, f"--node-name={it}", SCRIPT, word, name=it) for it in "ab"]
    assert [(it.ends(), text in it.text()) for it in nodes] == [(code, True)] * 2


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "code", "text"),
    [
        ("transformers out", 0, PASSED),
        ("lightning out by-epoch", 0, PASSED),
        ("lightning out", 1, "the resume loses the place in the data"),  # as from its own saves within an epoch
    ],
)
def test_a_trainer_is_asked_for_its_checkpoint(jobs, project, words, code, text):
    node = rehearse(jobs, project, "--standalone", str(WORKERS / "seldom_saving.py"), *words.split())
    assert (node.ends(), text in node.text(), (project / "out/final").exists()) == (code, True, False)


@pytest.mark.slow
def test_a_second_optimizer_counts_for_the_same_step(jobs, project):
    node = rehearse(jobs, project, "--standalone", str(WORKERS / "resuming_habits.py"), "gan", "no-second", "random")
    assert (node.ends(), "Adam.state[0]['step'] (missing), on rank 0 in step 13" in node.text()) == (1, True)


@pytest.mark.parametrize(
    ("arguments", "code", "text"),
    [
        (("--checkpoint-dir=out", "--resume-args={}", SCRIPT), 2, "--checkpoint-dir has the checkpoint"),
        slow((SCRIPT,), 1, "checkpoint.pt, which has an optimizer, so it continues another training"),
        ((SCRIPT, "never-loads"), 1, "checkpoint.pt, which was there before"),
    ],
)
def test_the_checkpoint_of_the_real_job_stays(jobs, project, arguments, code, text):
    (checkpoint := project / "out/checkpoint.pt").parent.mkdir()
    model = torch.nn.Linear(1, 1)
    torch.save({"model": model.state_dict(), "optimizer": {"state": {}, "param_groups": []}}, checkpoint)
    content = checkpoint.read_bytes()
    node = rehearse(jobs, project, "--standalone", *arguments)
    assert (node.ends(), text in node.text(), checkpoint.read_bytes()) == (code, True, content)
