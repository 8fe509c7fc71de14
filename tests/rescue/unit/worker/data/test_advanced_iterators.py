"""A script that loads its own checkpoint may also bring its iterators to that step. The rescue must not skip again."""

import itertools
import weakref
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader

import rdzv
from rdzv.api import worker
from rdzv.rescue.worker.data.cursors import cursor_of
from tests.rescue.unit.worker.loop_job import Script
from tests.rescue.unit.worker.scripts import advanced, endless, lines
from tests.support.slow import mostly_slow

STEPS, EPOCH = 16, 4
ROWS = torch.arange(128.0).view(-1, 4).sin()


def in_stages(step=0):
    while True:
        yield step // 11
        step += 1


SOURCES = {
    "schedule": lambda start: advanced((it / 9 for it in range(STEPS)), start),
    "left at its beginning": lambda _: in_stages(),
    "stages": lambda start: advanced(in_stages(), start),
    "stages from a start": in_stages,
    "triangle": lambda start: advanced(iter([0, 1, 2, 1] * 4), start),
    "numpy": lambda start: iter(np.linspace(0, 1, STEPS)[start:]),
    "tasks": lambda start: advanced(itertools.cycle([0, 0, 1]), start),
    "counted from its start": lambda start: (it for _, it in enumerate(range(start, STEPS))),
    "stages of several numbers": lambda start: advanced((ROWS[it] for it in in_stages()), start),
    "huge range": lambda start: iter(range(start, 10**20)),
    "count": itertools.count,
    "islice": lambda start: itertools.islice(in_stages(), start, None),
    "batches from a start": lambda start: (ROWS[it] for it in range(start, STEPS)),
    "arrays": lambda start: advanced((it for it in ROWS.numpy()), start),
    "loader": lambda start: advanced(iter(DataLoader(ROWS, 2)), start),
    "endless loader": lambda start: advanced(endless(DataLoader(ROWS[:14], 2)), start),
    "sampler from a start": lambda start: endless(DataLoader(ROWS, 2, sampler=range(2 * start, len(ROWS)))),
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


@pytest.mark.parametrize("has_epochs", [True])
@pytest.mark.parametrize("source", mostly_slow(SOURCES, every=2))
def test_an_iterator_goes_on_at_its_item_through_several_failures(job, caplog, source, has_epochs):
    run = partial(train, make=SOURCES[source], has_epochs=has_epochs)
    job.resume(run, ("backward", 6), later=[("backward", 7), ("backward", 14)])
    assert lines(caplog) == []


@pytest.mark.parametrize("source", ["schedule", "batches from a start"])
def test_a_rescue_that_the_iterator_has_passed_is_not_used(job, source):
    run = partial(train, make=lambda start: SOURCES[source](start + 3 * bool(start)), has_epochs=False)
    job.fail(run, Script(("backward", 10)))
    with pytest.raises(RuntimeError, match=r"`source` is not restored.*The next round goes on without it"):
        run(Script())


def test_data_with_another_seed_steps_aside(job):
    run = partial(train, make=lambda start: (row for row in ROWS + start), has_epochs=False)
    job.fail(run, Script(("backward", 6)))
    assert "the resume differs" in job.steps_aside(run, Script())


@pytest.mark.parametrize("step", [6, 10])
def test_an_iterable_that_is_cut_at_the_checkpoint_is_not_skipped_again(job, step):
    def run(script, start=0):
        if start:
            script.model.load_state_dict(torch.load("last.pt"))
        for _, (at, batch) in rdzv.batches(script.state, zip(range(start, 12), script.loader.dataset, strict=False)):
            script.learn(ROWS[:2] + batch)
            if at == 3:
                torch.save(script.model.state_dict(), "last.pt")

    job.fail(run, Script(("backward", step)))
    assert f"has another batch {step - 1}" in job.steps_aside(partial(run, start=4), Script())
    run(last := Script(), start=4)
    assert last.state.step == 8


def test_reading_the_counters_of_a_generator_keeps_none_of_its_data():
    def read():
        shard = ROWS.clone()
        yield weakref.ref(shard)
        del shard
        yield

    shard = next(reader := read())
    assert cursor_of(reader) == cursor_of(reader)
    next(reader)
    assert shard() is None


def test_the_script_may_take_an_item_between_its_save_and_the_next_epoch(job):
    def run(script):
        start, path = 0, Path("last.pt")
        if path.exists():
            weights, start = torch.load(path)
            script.model.load_state_dict(weights)
        rates = (0.1 / (2 + it) for it in range(start, 3))
        for epoch in rdzv.epochs(script.state, range(start, 3)):
            for _, batch in rdzv.batches(script.state, script.loader):
                script.learn(batch)
            torch.save((script.model.state_dict(), epoch + 1), path)
            script.optimizer.param_groups[0]["lr"] = next(rates)
        path.unlink()

    job.resume(run, ("backward", 8))


@pytest.mark.parametrize("workers", mostly_slow([0, 2]))
@pytest.mark.parametrize("seed", [None, 1])
def test_an_iterator_that_has_given_no_batch_does_not_draw_its_seed_again(job, seed, workers):
    def run(script):
        generator = seed and torch.Generator().manual_seed(seed)
        loader = DataLoader(script.samples, 2, shuffle=True, generator=generator, num_workers=workers)
        for _ in rdzv.epochs(script.state, range(3)):
            batches = iter(loader)
            for _ in rdzv.batches(script.state, range(EPOCH)):
                script.learn(next(batches))

    job.resume(run, ("backward", EPOCH), later=[("backward", EPOCH + 2), ("backward", 2 * EPOCH)])


@pytest.mark.parametrize(("size", "workers", "step"), [(5, 0, 2), (2, 2, 2)])
def test_a_skip_does_not_exhaust_the_sampler_early(job, size, workers, step):
    """A sampler draws once more at its end. The restore of its generator would take that back."""

    def run(script):
        generator = torch.Generator().manual_seed(1)
        script.loader = DataLoader(script.samples, size, shuffle=True, generator=generator, num_workers=workers)
        script.by_epochs()

    job.resume(run, ("backward", step))


def rows_from(start):
    """The fraction stands for an augmentation without a seed."""
    noise = 0.5 * Path("last.pt").exists()
    for number in range(start, 99):
        yield torch.full((4,), number + noise)


def rows_in_epochs():
    noise = 0.5 * Path("last.pt").exists()
    for epoch in range(99):
        for number in range(3):
            yield torch.full((4,), 3 * epoch + number + noise)


def rows_without_counters():
    number = 0.5 * Path("last.pt").exists()
    while True:
        yield torch.full((4,), number)
        number += 1


def train_rows(script, make):
    start = 0
    if Path("last.pt").exists():
        start = EPOCH
        script.model.load_state_dict(torch.load("last.pt"))
    source = make(start)
    for _, step in rdzv.batches(script.state, range(start, 8)):
        row = next(source)
        script.learn(ROWS[:2] + row)
        script.trained.append(int(row[0]))
        if step + 1 == EPOCH:
            torch.save(script.model.state_dict(), "last.pt")


@pytest.mark.parametrize("make", [rows_from, lambda start: advanced(rows_from(0), start)])
def test_counters_show_the_position_of_items_without_a_seed(job, monkeypatch, make):
    monkeypatch.setenv(worker.RESCUE_JOB, '{"is_inexact": true}')
    run = partial(train_rows, make=make)
    job.fail(run, Script(("backward", 7)))
    run(second := Script())
    assert second.trained == [6, 7]


def test_a_search_that_has_passed_the_position_trains_no_step(job):
    run = partial(train_rows, make=lambda start: advanced(rows_in_epochs(), start))
    job.fail(run, Script(("backward", 7)))
    assert "`source` begins elsewhere on rank 0" in job.steps_aside(run, second := Script())
    assert second.trained == []


def test_a_search_without_any_evidence_steps_aside(job):
    run = partial(train_rows, make=lambda start: advanced(rows_without_counters(), start))
    job.fail(run, Script(("backward", 7)))
    assert "its last item before the failure is not among its first 6" in job.steps_aside(run, Script())
