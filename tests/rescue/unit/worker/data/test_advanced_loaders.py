"""A script that skips batches up to its own checkpoint shuffles them with other random numbers than the training."""

import random
from functools import partial
from itertools import count, islice, pairwise
from pathlib import Path

import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler

import rdzv
from tests.rescue.unit.worker.data_sets import end_loader_processes
from tests.rescue.unit.worker.loop_job import BATCHES, Samples, Script
from tests.rescue.unit.worker.scripts import advanced, endless, lines
from tests.support.slow import mostly_slow, slow

STEPS, SAVES = 20, 4


class Shuffled:
    def __init__(self, seed=None):
        self.order, self.random = list(range(2 * BATCHES)), seed and random.Random(seed)

    def __len__(self):
        return len(self.order)

    def __iter__(self):
        if self.random is None:
            return iter(torch.randperm(len(self)).tolist())
        self.random.shuffle(self.order)
        return iter(self.order)


def by_epochs(loader):
    for epoch in count():
        getattr(loader.sampler, "set_epoch", id)(epoch)
        for batch in loader:
            yield batch * 2


LOADERS = {
    "shuffled": lambda: DataLoader(Samples(), 2, True),
    "generator": lambda: DataLoader(Samples(), 2, True, generator=torch.Generator().manual_seed(1)),
    "sampler": lambda: DataLoader(Samples(), 2, sampler=Shuffled()),
    "processes": lambda: DataLoader(Samples(), 2, True, num_workers=2),
    "persistent": lambda: DataLoader(Samples(), 2, True, num_workers=2, persistent_workers=True),
    "distributed": lambda: DataLoader(Samples(), 2, sampler=DistributedSampler(Samples(), 1, 0), num_workers=1),
    "sampler with a state": lambda: DataLoader(Samples(), 2, sampler=Shuffled(1)),
}
SOURCES = {
    "next": lambda loader, start: advanced(by_epochs(loader), start),
    "islice": lambda loader, start: islice(by_epochs(loader), start, STEPS),
    "within its epoch": lambda loader, start: advanced(endless(loader), start % BATCHES),
    "one iteration": lambda loader, start: advanced(iter(loader), start),
    "two": lambda loader, start: advanced(map(torch.add, endless(loader), endless(LOADERS["shuffled"]())), start),
    "new loaders": lambda _, start: advanced((it for _ in count() for it in LOADERS["processes"]()), start),
    "ahead": lambda loader, start: advanced((it for it, _ in pairwise(endless(loader))), start),
}


def train(script, source="next", kind="shuffled", loop="steps"):  # noqa: C901  a whole script
    def learn(step, batch):
        script.learn(batch + step)
        if (step + 1) % SAVES == 0:
            torch.save((script.model.state_dict(), step + 1), path)
            script.at("saved")

    end_loader_processes()
    start, path = 0, Path("last.pt")
    if path.exists():
        weights, start = torch.load(path)
        script.model.load_state_dict(weights)
    loader = DataLoader(torch.rand(2 * STEPS, 4), 2, True) if source == "one iteration" else LOADERS[kind]()
    batches = SOURCES[source](loader, start)
    if loop == "steps":
        for _, step in rdzv.batches(script.state, range(start, STEPS)):
            learn(step, torch.rand(4) + next(batches))
    elif loop == "epochs":
        for epoch in rdzv.epochs(script.state, range(start // SAVES, STEPS // SAVES)):
            for at, batch in rdzv.batches(script.state, islice(batches, SAVES)):
                learn(epoch * SAVES + at, batch)
    else:
        for at, batch in rdzv.batches(script.state, batches):
            learn(start + at, batch)
            if start + at + 1 == STEPS:
                break
    path.unlink()


@pytest.fixture
def resumes(job, caplog):
    def resumes(steps, **options):
        first, *later = (("backward", it) for it in steps)
        job.resume(partial(train, **options), first, later=later)
        assert lines(caplog) == []

    yield resumes
    end_loader_processes()


@pytest.mark.parametrize("kind", mostly_slow(LOADERS))
def test_the_loader_gets_its_order_and_its_processes_back(resumes, kind):
    resumes([9, 10, 13, 14, 19], kind=kind)


@pytest.mark.parametrize("loop", ["steps", slow("epochs")])
@pytest.mark.parametrize("source", mostly_slow([it for it in SOURCES if it != "ahead"], every=4))
def test_the_script_may_skip_in_several_ways(resumes, source, loop):
    resumes([9, 11, 14, 19], source=source, loop=loop)


def test_an_exact_snapshot_wins_a_tie_with_the_checkpoint(resumes):
    resumes([8], loop="steps")


def test_a_wrapper_may_read_a_batch_ahead(resumes):
    resumes([9, 11, 14, 19], source="ahead")


@pytest.mark.parametrize(
    ("loop", "breaks_at", "why"),
    [
        ("steps", ("saved", 8), "at least as far"),
        ("epochs", ("backward", 8), "at least as far"),
        ("iterable", ("backward", 10), "may move its loop by `start`"),
    ],
)
def test_a_checkpoint_that_wins_is_followed_by_each_later_step(job, caplog, loop, breaks_at, why):
    run = partial(train, loop=loop)
    job.fail(run, Script(breaks_at))
    run(second := Script())
    assert second.state.step == STEPS - 8
    assert why in caplog.text
