"""With rdzv.StepSampler, a training is the same for each number of workers."""

from __future__ import annotations

import json
import shutil
import sys
from collections import defaultdict

import pytest
import torch

from tests.support.e2e.harness import RDZVRUN, WORKERS
from tests.support.slow import SEED, slow
from tests.support.wire.ctl import Rdzvctl

SCRIPT = str(WORKERS / "resized.py")


def result(folder):
    """Return the samples of each step, the sizes of the worlds in their order, and the parameters."""
    samples, sizes = defaultdict(list), {}
    for step, size, trained in map(json.loads, (folder / "trained.jsonl").read_text().splitlines()):
        samples[step], sizes[step] = sorted(samples[step] + trained), size
    return samples, list(sizes.values()), torch.load(folder / "result.pt")


@pytest.mark.parametrize(
    ("recovery", "sizes", "reference"),
    [
        ("inprocess", (2, 1), [sys.executable]),
        slow("process", (4, 3, 1, 4), [str(RDZVRUN.with_name("torchrun")), "--standalone", "--nproc-per-node=4"]),
    ],
)
def test_other_world_sizes_train_the_same_samples_to_the_same_weights(jobs, recovery, sizes, reference):
    steady, resized = jobs.directory / "steady", jobs.directory / "resized"
    steady.mkdir()
    resized.mkdir()
    undisturbed = jobs.start("steady", *reference, SCRIPT, str(steady))
    rdzvctl, most = Rdzvctl(jobs.daemon().endpoint), max(sizes)
    changes = {3 * number: size for number, size in enumerate(sizes) if number}
    worker = [SCRIPT, str(resized), *(f"{step}:{size}" for step, size in changes.items())]
    options = [f"--recovery={recovery}", "--start-method=zygote"]
    nodes = [jobs.launch(f"n{number}", str(most), options=options, worker=worker) for number in range(most)]
    for step, size in changes.items():
        jobs.until((resized / f"waits-{step}").exists, f"step {step}")
        assert rdzvctl.run("scale", "job", str(size), "--yes").code == 0
    assert [it.ends() for it in (undisturbed, *nodes)] == [0] * (1 + most)
    (expected, _, weights), (samples, worlds, found) = result(steady), result(resized)
    assert worlds[: 3 * len(sizes) : 3] == list(sizes)
    assert samples == expected
    assert sorted(index for step in samples.values() for index in step) == sorted([*range(101)] * 3)
    torch.testing.assert_close(found, weights, rtol=0, atol=1e-12)


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("trainer", ["transformers", "lightning"])
def test_a_trainer_keeps_its_global_batch_or_refuses_the_size(jobs, trainer):
    def train(name, workers, *stop):
        worker = [str(WORKERS / "global_batch.py"), trainer, str(jobs.directory / name), *stop]
        node = jobs.run(name, f"--nproc-per-node={workers}", f"--rdzv-id={name}", "--start-method=zygote", *worker)
        assert node.ends() == 0
        return node.text(), torch.load(jobs.directory / f"{name}-weights.pt")

    _, expected = train("steady", 2)
    train("resized", 2, "5")
    assert (
        "the global batch stays at 8 samples (workers: 1 in place of 2, accumulation: 2)" in train("resized", 1, "8")[0]
    )
    shutil.copytree(jobs.directory / "resized", jobs.directory / "uneven")
    torch.testing.assert_close(train("resized", 2)[1], expected, rtol=0, atol=1e-6)
    worker = [str(WORKERS / "global_batch.py"), trainer, str(jobs.directory / "uneven")]
    uneven = jobs.run("uneven", "--nproc-per-node=3", *worker)
    assert uneven.ends() == 1
    assert "cannot continue with 3 in place of 1 workers" in uneven.text()


@pytest.mark.timeout(1200)
@pytest.mark.parametrize(
    ("trainer", "first", "seeds"),
    [slow("transformers", 1, 1), slow("lightning", SEED, 30), slow("transformers", SEED, 30)],
)
def test_each_sample_is_trained_as_often_at_any_size(jobs, trainer, first, seeds):
    command = [sys.executable, "-m", "tests.support.e2e.workers.counted_samples", trainer, str(jobs.directory)]
    driver = jobs.start("driver", *command, str(first), str(seeds), env={"OMP_NUM_THREADS": "1"})
    assert driver.process.wait() == 0
    assert driver.text().count(" is right: ") == seeds


@pytest.mark.parametrize("options", ["1", slow("4")])
@pytest.mark.slow
def test_a_drain_of_lightning_keeps_validations_schedules_and_the_best_model(jobs, options):
    command = [sys.executable, "-m", "tests.support.e2e.workers.drained_lightning", str(jobs.directory), options]
    driver = jobs.start("driver", *command, env={"OMP_NUM_THREADS": "1"})
    assert driver.process.wait() == 0
    assert "each drain has left the training as it is" in driver.text()
