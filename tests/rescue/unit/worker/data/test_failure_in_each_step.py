"""A failure in each step of two epochs changes nothing. Loaders draw random numbers at their beginning and end."""

from functools import partial
from itertools import islice, product

import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset, RandomSampler, Subset, WeightedRandomSampler

import rdzv
from tests.rescue.unit.worker import trainer_script as trainers
from tests.rescue.unit.worker.data_sets import end_loader_processes
from tests.rescue.unit.worker.scripts import endless, lines
from tests.support.slow import sample

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]  # the frameworks have many
STEPS, SAMPLES = 12, 11


def plain(script):
    script.by_epochs()


def wrapped(script):
    script.by_epochs(lambda loader: (it for it in loader))


def logged(script):
    def log_every(loader):
        yield from loader

    script.by_epochs(log_every)


def cut(script):
    script.by_epochs(lambda loader: islice(loader, 3))


def from_the_top(script):
    for _ in rdzv.epochs(script.state, range(3)):
        batches = iter(script.loader)
        for _ in rdzv.batches(script.state, range(len(script.loader))):
            script.learn(next(batches))


def by_steps(script):
    batches = endless(script.loader)
    for _ in rdzv.batches(script.state, range(STEPS)):
        script.learn(next(batches))


def prefetched(script):
    batch = next(batches := endless(script.loader))
    for _ in rdzv.batches(script.state, range(STEPS)):
        script.learn(batch)
        batch = next(batches)


def begun_again(script):
    batches = iter(script.loader)
    for _ in rdzv.batches(script.state, range(STEPS)):
        if (batch := next(batches, None)) is None:
            batch = next(batches := iter(script.loader))
        script.learn(batch)


def without_end(script):
    for _, batch in rdzv.batches(script.state, islice(endless(script.loader), STEPS)):
        script.learn(batch)


def prepared(script):
    from accelerate import Accelerator

    script.loader = Accelerator(cpu=True).prepare(script.loader)
    script.by_epochs()


class Stream(IterableDataset):
    def __len__(self):
        return SAMPLES

    def __iter__(self):
        return (torch.rand(4) + it for it in torch.randperm(SAMPLES))


def own():
    return torch.Generator().manual_seed(1)


ORDERS = {
    "shuffled": lambda: {"shuffle": True},
    "own generator": lambda: {"shuffle": True, "generator": own()},
    "whole batches": lambda: {"shuffle": True, "generator": own(), "drop_last": True},
    "weighted": lambda: {"sampler": WeightedRandomSampler([1] * SAMPLES, SAMPLES)},
    "stream": lambda: {"dataset": Stream()},
}


def train(script, loop, order, processes):
    options = {"dataset": Subset(script.samples, range(SAMPLES)), "batch_size": 3, **ORDERS[order]()}
    script.loader = DataLoader(
        **options, num_workers=int(processes != "none"), persistent_workers=processes == "persistent"
    )
    try:
        loop(script)
    finally:
        end_loader_processes()


LOOPS = (plain, wrapped, logged, cut, from_the_top, by_steps, prefetched, begun_again, without_end, prepared)


@pytest.mark.parametrize(
    ("loop", "order", "processes"), sample(product(LOOPS, ORDERS, ("none", "new", "persistent")), 20)
)
def test_the_training_is_the_same(job, caplog, loop, order, processes):
    first, *later = (("backward", step) for step in range(1, 9))
    job.resume(partial(train, loop=loop, order=order, processes=processes), first, later=later)
    assert lines(caplog) == []


@pytest.mark.parametrize("workers", [0, 1])
def test_a_trainer_is_the_same(job, monkeypatch, caplog, framework, workers):
    def sampler(_):
        return RandomSampler(range(7), generator=own())

    def loader(script):
        return DataLoader(Subset(script.rows, range(7)), 2, True, num_workers=workers, collate_fn=script.collator)

    monkeypatch.setattr(trainers, "OwnOrder", sampler)
    monkeypatch.setattr(trainers.Script, "for_lightning", loader)
    trainers.resumes_exactly(job, monkeypatch, caplog, framework, "mixup", workers, sampler="own", steps=range(1, 9))
