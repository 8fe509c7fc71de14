"""The processes of a loader augment each sample after a rescue as they would have without one."""

# ruff: noqa: F811
import itertools
import random

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset, get_worker_info

import rdzv
from rdzv.rescue.data import process_draws
from tests.unit.loop_job import Script, job  # noqa: F401  a fixture
from tests.unit.test_rescue_loops import read_ahead
from tests.unit.test_rescue_worker import worker  # noqa: F401  a fixture

ROWS = 14


class Noise:
    def __init__(self):
        self.parts = [np.random.default_rng(1)]

    def __call__(self, rows):
        drawn = torch.rand(1) + random.random() + np.random.rand() + self.parts[0].random()
        return torch.stack(rows) + drawn + get_worker_info().id + get_worker_info().seed % 7


class Stream(IterableDataset):
    def __iter__(self):
        return (torch.rand(4) for _ in range(6 + 2 * get_worker_info().id))


def by_epochs(script, loader, wrap=lambda it: it):
    for _ in rdzv.epochs(script.state, range(3)):
        for _, batch in rdzv.batches(script.state, wrap(loader)):
            script.learn(batch)


def by_steps(script, loader):
    batches = (it for _ in range(3) for it in loader)
    for _ in rdzv.batches(script.state, range(20)):
        script.learn(next(batches))


LOOPS = {
    "epochs": by_epochs,
    "ahead": lambda *it: by_epochs(*it, read_ahead),
    "cut": lambda *it: by_epochs(*it, lambda loader: (at for _, at in zip(range(5), loader, strict=False))),
    "steps": by_steps,
}
CASES = [
    pytest.param(*it, marks=() if it == ("ahead", "shuffled", True) else pytest.mark.slow)
    for it in itertools.product(LOOPS, ("shuffled", "in order", "stream"), (False, True))
]


def runner(loop, data, is_persistent):
    def run(script):
        rows, options = Stream() if data == "stream" else torch.rand(ROWS, 4), {"persistent_workers": is_persistent}
        loader = DataLoader(rows, 2, shuffle=data == "shuffled", num_workers=2, collate_fn=Noise(), **options)
        try:
            LOOPS[loop](script, loader)
        finally:
            if is_persistent:
                loader._iterator._shutdown_workers()  # they hold the launcher's socket

    return run


@pytest.mark.parametrize(("loop", "data", "is_persistent"), CASES)
def test_they_draw_the_same_numbers_after_failures_all_over_an_epoch(job, caplog, loop, data, is_persistent):
    run = runner(loop, data, is_persistent)
    for step in (1, 6, 7, 10):
        job.fail(run, Script(("backward", step)))
    job.resume(run, ("backward", 13))
    assert ["resuming" in it for it in caplog.messages] == [True] * 5


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*set_vital")
@pytest.mark.parametrize("kind", ["pair", "stateful"])
def test_other_loaders_draw_the_same_numbers_again(job, kind):
    def run(script):
        make = DataLoader if kind == "pair" else pytest.importorskip("torchdata.stateful_dataloader").StatefulDataLoader
        one, other = (make(script.samples, 2, num_workers=2, collate_fn=Noise()) for _ in range(2))
        by_epochs(script, one, lambda it: map(torch.sub, it, other) if kind == "pair" else it)

    job.resume(run, ("backward", 9))


def test_too_many_are_named_before_any_failure(job, caplog, monkeypatch):
    monkeypatch.setattr(process_draws, "PROCESSES_MAX", 1)
    runner("epochs", "shuffled", is_persistent=True)(Script())
    assert ["the 2 loader processes of this job draw" in it for it in caplog.messages] == [True]
