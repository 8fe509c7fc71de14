"""The check of gradients and the probe, on stand-in GPUs."""

import re

import pytest

from tests.cuda import trainer_jobs
from tests.support.e2e.common import WARM
from tests.support.slow import slow


def test_check_and_probe_add_no_wait_to_that_of_a_trainer(jobs, stand_ins):
    node = jobs.run("a", "-m", "tests.cuda.workers.guarded", env=stand_ins().env)
    assert node.ends() == 1
    assert "step 7: 1 waits, GPU 1" in node.text()
    assert "refused 8" in node.text()


def train(jobs, host, words, *options, code=0):
    """Return the folder of a training, and its output."""
    folder = jobs.directory / f"run-{len(jobs.launchers)}"
    worker = "-m", "tests.support.e2e.workers.gone_bad", str(folder), *words.split(), "cuda"
    node = jobs.run("a", "--rescue", "--nproc-per-node=2", *WARM, *options, *worker, env=host.env)
    assert node.process.wait(280) == code, node.text()
    return folder, node.text()


@pytest.mark.timeout(600)
@pytest.mark.parametrize("words", ["loop", *map(slow, ["loop fsdp", "point", "point fsdp"])])
def test_a_loop_heals_a_nan_with_no_further_wait(jobs, stand_ins, words):
    host = stand_ins()
    wanted, unchecked = train(jobs, host, words, "--bad-numbers=warn")
    folder, text = train(jobs, host, f"{words} nan=9")
    assert "step 9 is finite in attempt 2, so the fault from rank 1" in text
    assert max(re.findall(r"(\d+) waits", text)) == max(re.findall(r"(\d+) waits", unchecked))
    weights = (folder / "weights-0").read_text()
    assert weights == (wanted / "weights-0").read_text() if "loop" in words else weights.endswith("True")
    steps = (folder / "steps").read_text().split()
    assert (steps.count("8"), steps.count("9")) == (1, 1 if words == "point" else 2)  # the script has run ahead


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "ends"), [("saves=9", []), ("saves=8 steps=9", ["ended-in-2"])], ids=["in the step", "after the loop"]
)
def test_a_script_saves_nothing_of_an_unchecked_update(jobs, stand_ins, words, ends):
    """The second try is checked. After its loop the script may write results, as those of a trial."""
    folder, _ = train(jobs, stand_ins(), f"loop nan=9 always {words}", code=94)
    assert (folder / "saved").read_text() == "8 True\n"
    assert [it.name for it in folder.glob("ended-in-*")] == ends


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_deepspeed_discards_an_update_that_it_has_not_checked(jobs, stand_ins):
    wanted, _, own_waits = trainer_jobs.train(jobs, host := stand_ins(), "zero2", "unchecked", rescue=False)
    digests, step, waits = trainer_jobs.train(jobs, host, "zero2", "unchecked", "nan", rescue=True)
    assert (digests, step) == (wanted, 6)
    assert waits <= own_waits + trainer_jobs.MORE_WAITS_MAX
