"""Rule "Wrong position": a source at another batch is read again, and no step trains with it."""

import json
import random
import threading
from functools import partial
from itertools import islice, pairwise
from pathlib import Path

import pytest
import torch
from torch.utils.data import DataLoader

import rdzv
from rdzv import worker
from tests.unit.rescue.loop_job import Script
from tests.unit.rescue.pipelines import BATCHES, Rows, StatefulLoader, Trainer
from tests.unit.rescue.scripts import lines

unseen = threading.local()  # no rescue carries its attributes
KILL = ("backward", 5)


class Forgetful(DataLoader):
    """Its state lacks the position."""

    def state_dict(self):
        return {"epoch": 0}

    def load_state_dict(self, saved):
        pass


class Hasty(StatefulLoader):
    """Its state counts a batch that it has only prefetched."""

    def __iter__(self):
        for batch, _ in pairwise(super().__iter__()):
            yield batch


class HiddenOffset:
    def __iter__(self):
        return iter(range(2 * unseen.start, 2 * BATCHES))


class Unseeded:
    def __iter__(self):
        return iter(random.Random(unseen.start).sample(range(2 * BATCHES), 2 * BATCHES))


def train(script, make, *, leaves_out=False):
    unseen.start = 0
    if Path("last.pt").exists():
        weights, unseen.start = torch.load("last.pt")
        script.model.load_state_dict(weights)
    noise = None
    for _, batch in rdzv.batches(script.state, make()):
        if leaves_out:
            noise = noise or (number for number in range(9))
        script.learn(batch)
        script.trained.append(int(batch[0, 0]) // 2)
        if script.state.step == 2:
            torch.save((script.model.state_dict(), 2), "last.pt")
    Path("last.pt").unlink(missing_ok=True)


def with_offset():
    return DataLoader(Rows("own"), 2, sampler=HiddenOffset())


def behind_generator():
    yield from with_offset()


def rows_from(start):
    for number in range(start, 2 * BATCHES):
        yield number + torch.rand(2, 4)


REPAIRED = {
    "a state without a position": lambda: Forgetful(Rows("own"), 2, shuffle=True),
    "a state that is ahead": lambda: Hasty(Rows("own")),
    "a sampler that the script has moved": lambda: DataLoader(Rows(), 2, sampler=HiddenOffset()),
}


@pytest.mark.parametrize("source", REPAIRED)
def test_a_source_at_another_batch_is_read_again(job, caplog, source):
    job.resume(partial(train, make=REPAIRED[source]), KILL)
    [line] = lines(caplog)
    assert line.endswith("batches are read again")


@pytest.mark.deep
def test_so_is_an_iterator_of_the_script(job, caplog):
    def run(script):
        trainer = Trainer(Forgetful(Rows("own"), 2, shuffle=True))
        for _ in rdzv.batches(script.state, range(BATCHES)):
            script.learn(trainer.take())

    job.resume(run, KILL)
    assert "`iter(Forgetful)` was at another batch" in caplog.text


MOVED = {
    "a hidden offset": lambda: (batch for batch in torch.arange(64.0).view(-1, 2, 4)[unseen.start :]),
    "an argument": lambda: rows_from(unseen.start),
    "a shorter slice": lambda: islice(rows_from(0), 10 - unseen.start),
}


@pytest.mark.deep
@pytest.mark.parametrize("source", MOVED)
def test_a_generator_that_the_script_has_moved_is_not_skipped_twice(job, caplog, source):
    job.resume(partial(train, make=MOVED[source]), KILL, later=[("backward", 7)])
    assert lines(caplog) == []


def test_a_source_that_cannot_begin_again_sends_the_job_back_before_it_trains(job):
    run = partial(train, make=behind_generator)
    job.fail(run, Script(KILL))
    line = job.goes_back(run, second := Script())
    assert "because the script's checkpoint has moved it too. It was restored by its sampler." in line
    assert second.trained == []
    run(third := Script())
    assert third.trained == list(range(2, BATCHES))


def test_an_inexact_job_trains_on(job, monkeypatch):
    monkeypatch.setenv(worker.RESCUE_JOB, json.dumps({"is_inexact": True}))
    run = partial(train, make=behind_generator)
    job.fail(run, Script(KILL))
    run(Script())
    assert job.said("differs")
    assert not job.said("unfit")


class UnseededNoise(StatefulLoader):
    def __iter__(self):
        for batch in super().__iter__():
            yield batch + unseen.start / 10


@pytest.mark.parametrize("make", [lambda: DataLoader(Rows(), 2, sampler=Unseeded()), lambda: UnseededNoise(Rows())])
def test_data_without_a_seed_gets_a_warning_and_keeps_its_place(job, caplog, make):
    run = partial(train, make=make)
    job.fail(run, Script(KILL))
    run(second := Script())
    assert second.state.step == BATCHES
    assert "without a fixed seed" in job.said("differs")[0]
    assert lines(caplog) == []


def test_a_named_value_gets_no_repair_and_round_1_states_that_cost(job, caplog):
    run = partial(train, make=REPAIRED["a state without a position"], leaves_out=True)
    job.fail(run, Script(KILL))
    [line] = lines(caplog)
    assert line.endswith("the job goes back to the script's checkpoint; --rescue-inexact would train on")
    assert "`noise`, which no rescue has" in job.goes_back(run, Script())
    assert "read again" not in caplog.text
