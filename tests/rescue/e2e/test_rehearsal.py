"""`rdzvrun --rehearse` passes a training that a rescue keeps the same, and names what another one loses."""

import os
import sys

import pytest
import torch

import rdzv
from tests.support.e2e.common import PASSED, WARM_ENV
from tests.support.e2e.harness import RDZVRUN
from tests.support.paths import ROOT
from tests.support.slow import slow

SCRIPT = str(ROOT / "tests/support/e2e/workers/rehearsed.py")
ALONE = ("--standalone", "--nproc-per-node=2")


@pytest.fixture
def project(jobs):
    (folder := jobs.directory / "project" / "run").mkdir(parents=True)
    return folder


def rehearse(jobs, project, *arguments, name="a"):
    return jobs.start(name, str(RDZVRUN), "--rehearse", *arguments, env=WARM_ENV, directory=project)


def left_in(project):
    """Return the entries in the working directory and beside it."""
    return sorted({*os.listdir(project), *os.listdir(project.parent)} - {project.name})


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("style", "written"),
    [
        ("loop", "early.pt"),
        *(slow(it, "early.pt") for it in ("sharded", "point", "compiled")),
        slow("trainer", "out"),
        slow("lightning", "lightning_logs"),
    ],
)
def test_the_same_training_passes_and_leaves_only_what_it_names(jobs, project, style, written):
    node = rehearse(jobs, project, *ALONE, SCRIPT, style)
    assert node.ends() == 0
    assert f"{PASSED}  bit-equal: inputs, weights, gradients, optimizer, buffers and random state" in node.text()
    assert ("after steps that were not saved" in node.text()) == (style != "point")
    assert f"the script has written {written};" in node.text()
    assert left_in(project) == [written]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "code", "text"),
    [
        ("momentum", 1, "the optimizer's Adam.state[0]['exp_avg'], on rank 1 in step 8"),
        ("buffer", 1, "the buffer Net.center, on rank 1 in step 8"),
        ("reader", 1, "the input of Net.forward(), rows, on rank 1 in step 8"),
        ("random", 1, "the random state of torch, on rank 1 in step 8"),
        ("counter", 1, "the variable state.count (3, not 10), on rank 1"),
        ("noise", 0, "as with nondeterministic kernels"),
        ("noise average", 1, "the variable state.average, on rank 1"),
        ("raises", 1, "the job broke after the planned restart: rank 1"),
        ("skips", 1, "rank 1 made fewer updates than the others"),
        ("plain", 1, "--rescue does not follow this training"),
    ],
)
def test_the_first_difference_is_named(jobs, project, words, code, text):
    node = rehearse(jobs, project, *ALONE, SCRIPT, *words.split())
    assert (node.ends(), left_in(project)) == (code, ["early.pt"])
    assert text in node.text()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "code", "text"),
    [
        ("workers=5", 0, "after the rescue of step 10"),
        ("workers=5 calls", 1, "the loader's dataset.calls (4, not 6), on rank 1 in step 11"),
        ("workers=5 mosaic", 1, "dataset.mosaic"),
        ("trainer", 0, PASSED),
        ("trainer calls", 1, "the loader's dataset.calls ("),
    ],
)
def test_the_state_of_a_data_set_is_compared_in_the_process_that_loads(jobs, project, words, code, text):
    node = rehearse(jobs, project, *ALONE, SCRIPT, "data", *words.split())
    assert (node.ends(), text in node.text(), "`state_dict()`" in node.text()) == (code, True, bool(code))


@pytest.mark.slow
@pytest.mark.parametrize(("word", "code", "text"), [("sharded", 0, PASSED), ("average", 1, "state.average, on rank 1")])
def test_all_nodes_have_the_same_verdict(jobs, project, word, code, text):
    options = ("--nnodes=2", f"--rdzv-endpoint={jobs.daemon().endpoint}", "--rdzv-id=job")
    nodes = [rehearse(jobs, project, *options, f"--node-name={it}", SCRIPT, word, name=it) for it in "ab"]
    assert [(it.ends(), text in it.text()) for it in nodes] == [(code, True)] * 2
    assert left_in(project) == ["early.pt"]


@pytest.mark.slow
def test_a_wrapped_command_ends_with_its_rehearsal(jobs, project):
    command = f"{sys.executable} -m torch.distributed.run {' '.join(ALONE)} {SCRIPT}; touch uploaded"
    node = rehearse(jobs, project, "--wrap", "sh", "-c", command)
    assert (node.ends(), PASSED in node.text(), left_in(project)) == (0, True, ["early.pt"])


def test_a_wrapped_command_without_a_launcher_proves_nothing(jobs, project):
    assert rehearse(jobs, project, "--wrap", "true").ends() == 1


@pytest.mark.slow
def test_the_checkpoint_and_the_rescues_of_the_real_job_stay(jobs, project):
    rdzv.State(old=torch.ones(1)).save(checkpoint := project / "state.pt")
    (earlier := project.parent / ".run.rescue" / "state.pt.before").parent.mkdir(mode=0o700)
    earlier.write_bytes(content := checkpoint.read_bytes())
    assert rehearse(jobs, project, *ALONE, SCRIPT, "point").ends() == 0
    assert checkpoint.read_bytes() == earlier.read_bytes() == content


@pytest.mark.parametrize(
    ("code", "text"), [(0, "the script ended before --rescue had followed 7 steps"), (3, "broke before the planned")]
)
@pytest.mark.slow
def test_a_script_that_ends_early_runs_once_and_fails(jobs, project, code, text):
    (project / "train.py").write_text(f"print('run', file=open('runs', 'a'), flush=True); raise SystemExit({code})")
    node = rehearse(jobs, project, "--standalone", "train.py")
    assert (node.ends(), text in node.text(), (project / "runs").read_text()) == (1, True, "run\n")
