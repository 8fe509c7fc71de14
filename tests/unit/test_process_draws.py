"""The processes of a loader augment each sample after a rescue as they would have without one."""

# ruff: noqa: F811
import itertools
import os
import random
from pathlib import Path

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


class Keeping:
    """Its method `kind` makes a sample, and keeps something in the process."""

    calls = 0

    def __init__(self, kind):
        self.kind, self.made, self.kept = kind, None, {}

    def __len__(self):
        return ROWS

    def __getitem__(self, index):
        return torch.rand(4) + float(getattr(self, self.kind)(index))

    def start(self, _):
        self.own = random.Random(get_worker_info().seed)
        self.file = Path(__file__).open("rb", buffering=16)  # noqa: SIM115

    def lazy(self, _):
        self.made = self.made or np.random.default_rng(self.own.getrandbits(32))
        return self.made.random() + self.own.random()

    def reseeded(self, _):
        if self.made != os.getpid():
            self.made = os.getpid()
            self.own.seed(get_worker_info().seed + 1)
        return self.own.random()

    def handle(self, index):
        self.made = self.made or os.open(__file__, os.O_RDONLY)
        return os.pread(self.made, 1, index)[0] / 100

    def cache(self, index):
        if index not in self.kept:
            self.file.seek(5 * index)
            self.kept[index] = sum(self.file.read(20)) / 1000
        Keeping.calls += 1
        return self.kept[index]

    def counter(self, _):
        Keeping.calls += 1
        return Keeping.calls


def keeping(kind, is_persistent, loop="epochs", **options):
    def run(script):
        rows = Keeping(kind)
        loader = DataLoader(
            rows, 2, num_workers=2, worker_init_fn=rows.start, persistent_workers=is_persistent, **options
        )
        try:
            LOOPS[loop](script, loader)
        finally:
            if is_persistent:
                loader._iterator._shutdown_workers()

    return run


def first_is_fast(*kinds):
    cases = enumerate(itertools.product(kinds, (True, False)))
    return [pytest.param(*it, marks=pytest.mark.slow if at else ()) for at, it in cases]


@pytest.mark.parametrize(("kind", "is_persistent"), first_is_fast("lazy", "reseeded", "handle", "cache"))
def test_new_generators_handles_and_caches_go_on(job, caplog, kind, is_persistent):
    job.fail(run := keeping(kind, is_persistent, shuffle=True), Script(("backward", 7)))
    job.resume(run, ("backward", 11))
    assert ["resuming" in it for it in caplog.messages if kind != "cache" or "grows" not in it] == [True] * 2


@pytest.mark.parametrize(("kind", "name"), [("cache", "dataset.kept"), ("counter", "Keeping.calls")])
def test_what_grows_in_a_process_is_named_before_any_failure(job, caplog, kind, name):
    keeping(kind, is_persistent=False)(Script())
    assert [it.split(", ")[0] for it in caplog.messages] == [f"rdzv: `{name}` grows in the loader's processes"]


@pytest.mark.slow
@pytest.mark.parametrize("is_persistent", [False, True])
@pytest.mark.parametrize("loop", LOOPS)
def test_batches_with_the_same_indexes_get_their_own_numbers(job, loop, is_persistent):
    run = keeping("lazy", is_persistent, loop, sampler=[0, 1] * 7)
    for step in (1, 6, 7, 10):
        job.fail(run, Script(("backward", step)))
    job.resume(run, ("backward", 13))
