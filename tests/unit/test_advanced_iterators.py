"""A script that loads its own checkpoint may also bring its iterators to that step. The rescue must not skip again."""

# ruff: noqa: F811
import itertools
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader

import rdzv
from tests.slow import mostly_slow
from tests.unit.loop_job import Script, job  # noqa: F401  a fixture
from tests.unit.test_global_state import lines
from tests.unit.test_rescue_worker import worker  # noqa: F401  a fixture

STEPS, EPOCH = 16, 4
ROWS = torch.arange(128.0).view(-1, 4).sin()


def advanced(iterator, start):
    for _ in range(start):
        next(iterator)
    return iterator


def in_stages(step=0):
    while True:
        yield step // 11
        step += 1


def endless():
    for _epoch in itertools.count():
        yield from DataLoader(ROWS[:14], 2)


SOURCES = {
    "schedule": lambda start: advanced((it / 9 for it in range(STEPS)), start),
    "left at its beginning": lambda _: in_stages(),
    "stages": lambda start: advanced(in_stages(), start),
    "stages from a start": in_stages,
    "triangle": lambda start: advanced(iter([0, 1, 2, 1] * 4), start),
    "numpy": lambda start: iter(np.linspace(0, 1, STEPS)[start:]),
    "count": itertools.count,
    "islice": lambda start: itertools.islice(in_stages(), start, None),
    "batches from a start": lambda start: (ROWS[it] for it in range(start, STEPS)),
    "arrays": lambda start: advanced((it for it in ROWS.numpy()), start),
    "loader": lambda start: advanced(iter(DataLoader(ROWS, 2)), start),
    "endless loader": lambda start: advanced(endless(), start),
}


def train(script, make, has_epochs):
    def learn(item):
        script.learn(ROWS[:2] * (1 + torch.as_tensor(item).float()))
        if script.state.step % EPOCH == 0:
            torch.save((script.model.state_dict(), script.state.step), path)

    start, path = 0, Path("last.pt")
    if path.exists():
        weights, start = torch.load(path)
        script.model.load_state_dict(weights)
    source = make(start)
    if has_epochs:
        for _ in rdzv.epochs(script.state, range(start // EPOCH, STEPS // EPOCH)):
            for _ in rdzv.batches(script.state, range(EPOCH)):
                learn(next(source))
    else:
        for _ in rdzv.batches(script.state, range(start, STEPS)):
            learn(next(source))
    path.unlink()


@pytest.mark.parametrize("has_epochs", mostly_slow([True, False]))
@pytest.mark.parametrize("source", mostly_slow(SOURCES, every=2))
def test_an_iterator_goes_on_at_its_item_through_several_failures(job, caplog, source, has_epochs):
    run = partial(train, make=SOURCES[source], has_epochs=has_epochs)
    job.resume(run, ("backward", 6), later=[("backward", 7), ("backward", 14)])
    assert lines(caplog) == []


@pytest.mark.parametrize("has_epochs", mostly_slow([True, False]))
@pytest.mark.parametrize("source", mostly_slow(["schedule", "stages", "loader", "endless loader"]))
def test_the_checkpoint_may_be_of_the_step_of_the_rescue(job, caplog, source, has_epochs):
    job.resume(partial(train, make=SOURCES[source], has_epochs=has_epochs), ("backward", 8), later=[("backward", 10)])
    assert lines(caplog) == []


@pytest.mark.parametrize("source", ["schedule", "batches from a start"])
def test_a_rescue_that_the_iterator_has_passed_is_not_used(job, source):
    run = partial(train, make=lambda start: SOURCES[source](start + bool(start)), has_epochs=False)
    job.fail(run, Script(("backward", 4)))
    with pytest.raises(RuntimeError, match=r"`source` is not restored.*The next round goes on without it"):
        run(Script())
