"""Rule "Wrong position": a source at another batch is read again, and no step trains with it."""

import gc
import json
import os
import random
import threading
import time
import weakref
from functools import partial
from itertools import islice, pairwise
from pathlib import Path

import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset

import rdzv
from rdzv.api import worker
from rdzv.rescue.worker.restore import ResumedStep
from tests.rescue.unit.worker.loop_job import Script
from tests.rescue.unit.worker.pipelines import BATCHES, PassingLoader, Rows, StatefulLoader, Trainer
from tests.rescue.unit.worker.scripts import lines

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
    "a generator over that": lambda: Trainer(DataLoader(Rows(), 2, sampler=HiddenOffset())).batches(),
}


@pytest.mark.parametrize("source", REPAIRED)
def test_a_source_at_another_batch_is_read_again(job, caplog, source):
    job.resume(partial(train, make=REPAIRED[source]), KILL)
    [line] = lines(caplog)
    assert line.endswith("batches are read again")


def test_so_is_an_iterator_of_the_script(job, caplog):
    def run(script):
        trainer = Trainer(Forgetful(Rows("own"), 2, shuffle=True))
        for _ in rdzv.batches(script.state, range(BATCHES)):
            script.learn(trainer.take())

    job.resume(run, KILL)
    assert "`iter(Forgetful)` was at another batch" in caplog.text


@pytest.mark.parametrize("is_iterable", [False, True])
def test_a_variable_gets_the_generator_that_is_read_again(job, caplog, is_iterable):
    def run(script):
        unseen.start = 0
        if Path("last.pt").exists():
            weights, unseen.start = torch.load("last.pt")
            script.model.load_state_dict(weights)
        batches = Trainer(DataLoader(Rows("global"), 2, sampler=HiddenOffset())).batches()
        for _, item in rdzv.batches(script.state, batches if is_iterable else range(BATCHES)):
            script.learn((item if is_iterable else next(batches)).floor())
            if script.state.step == 2:
                torch.save((script.model.state_dict(), 2), "last.pt")
            if script.state.step == BATCHES - 1:
                break
        assert int(next(batches)[0, 0]) == 2 * (BATCHES - 1)
        Path("last.pt").unlink()

    job.resume(run, KILL, later=[("backward", 6)])
    assert "batches are read again" in caplog.text


MOVED = {
    "a hidden offset": lambda: (batch for batch in torch.arange(64.0).view(-1, 2, 4)[unseen.start :]),
    "an argument": lambda: rows_from(unseen.start),
    "a shorter slice": lambda: islice(rows_from(0), 10 - unseen.start),
}


@pytest.mark.parametrize("source", MOVED)
def test_a_generator_that_the_script_has_moved_is_not_skipped_twice(job, caplog, source):
    job.resume(partial(train, make=MOVED[source]), KILL, later=[("backward", 7)])
    assert lines(caplog) == []


def test_a_source_that_cannot_begin_again_sends_the_job_back_before_it_trains(job):
    run = partial(train, make=lambda: map(torch.clone, behind_generator()))
    job.fail(run, Script(KILL))
    line = job.steps_aside(run, second := Script())
    assert "has another batch 4. It was restored by its sampler." in line
    assert second.trained == []
    run(third := Script())
    assert third.trained == list(range(2, BATCHES))


def test_an_inexact_job_trains_on(job, monkeypatch):
    monkeypatch.setenv(worker.RESCUE_JOB, json.dumps({"is_inexact": True}))
    run = partial(train, make=lambda: map(torch.clone, behind_generator()))
    job.fail(run, Script(KILL))
    run(Script())
    assert job.said("differs")
    assert not job.said("unfit")


class UnseededNoise(StatefulLoader):
    def __iter__(self):
        for batch in super().__iter__():
            yield batch + unseen.start / 10


@pytest.mark.parametrize("make", [lambda: DataLoader(Rows(), 2, sampler=Unseeded()), lambda: UnseededNoise(Rows())])
@pytest.mark.parametrize("is_inexact", [False, True])
def test_data_without_a_seed_steps_aside_or_keeps_its_place(job, monkeypatch, make, is_inexact):
    monkeypatch.setenv(worker.RESCUE_JOB, json.dumps({"is_inexact": is_inexact}))
    run = partial(train, make=make)
    job.fail(run, Script(KILL))
    if is_inexact:
        run(second := Script())
        assert second.state.step == BATCHES
    assert "without a fixed seed" in (job.said("differs")[0] if is_inexact else job.steps_aside(run, Script()))


def test_a_named_value_gets_no_repair_and_round_1_states_that_cost(job, caplog):
    run = partial(train, make=REPAIRED["a state without a position"], leaves_out=True)
    job.fail(run, Script(KILL))
    [line] = lines(caplog)
    assert line.endswith("If it differs, --rescue will step aside")
    assert "`noise`, which no rescue has" in job.steps_aside(run, Script())
    assert "read again" not in caplog.text


class Strided(IterableDataset):
    def __init__(self, stride):
        self.stride = stride

    def __iter__(self):
        for number in range(0, 64, self.stride):
            yield torch.full((4,), float(number))


@pytest.mark.parametrize("change", ["size", "job"])
def test_a_failure_after_a_change_keeps_the_new_settings(job, monkeypatch, change):
    def run(script, stride=1, stop=11):
        train(script, lambda: islice(DataLoader(Strided(stride), 2), stop))
        assert (stride, stop) == (1, 11)

    job.fail(partial(run, stride=2, stop=9), Script(KILL))
    with pytest.MonkeyPatch.context() as patch:
        if change == "size":
            patch.setattr(ResumedStep, "size", property(lambda _: 2, lambda *_: None), raising=False)
        else:
            monkeypatch.setenv(worker.JOB_UID, "second")
            monkeypatch.setenv(worker.RESCUE_JOB, json.dumps({"adopted": ["job"], "is_inexact": True}))
        job.fail(run, Script(("backward", 7)))
    run(third := Script())
    assert third.trained == list(range(6, 11))
    assert not job.said("differs")


def test_the_script_keeps_the_restart_count_of_its_round(job, monkeypatch):
    def run(script):
        attempt = int(os.environ["TORCHELASTIC_RESTART_COUNT"])
        if attempt:
            script.model.load_state_dict(torch.load("last.pt"))
        for index, batch in rdzv.batches(script.state, script.loader):
            script.learn(batch)
            script.trained.append(attempt)
            if index == 1:
                torch.save(script.model.state_dict(), "last.pt")

    monkeypatch.setenv("TORCHELASTIC_RESTART_COUNT", "0")
    job.fail(run, Script(KILL))
    monkeypatch.setenv("TORCHELASTIC_RESTART_COUNT", "1")
    run(second := Script())
    assert second.trained == [1, 1]


@pytest.mark.parametrize(("start", "repeated"), [(0, 2), (2, 6)])
def test_a_loaded_start_lets_the_checkpoint_win_and_a_deadline_does_not(job, caplog, start, repeated):
    now = int(time.time())

    def run(script, start=0, deadline=now):
        if not script.breaks_at:
            script.model.load_state_dict(torch.load("last.pt"))
        for index, batch in rdzv.batches(script.state, script.loader):
            script.learn(batch)
            script.trained.append((start, deadline))
            if index == 1:
                torch.save(script.model.state_dict(), "last.pt")

    job.fail(run, Script(KILL))
    run(second := Script(), start=start, deadline=now + 60)
    assert second.trained == [(start, now + 60)] * repeated
    assert ("may move its loop by `start`" in caplog.text) == bool(start)


def test_a_later_job_names_a_start_that_the_indexes_include(job, monkeypatch, caplog):
    def run(script, start=0, saves_at=2):
        if start:
            script.model.load_state_dict(torch.load("last.pt"))
        for index, batch in rdzv.batches(script.state, script.loader):
            script.learn(batch)
            if start + index + 1 == saves_at:
                torch.save(script.model.state_dict(), "last.pt")

    job.fail(run, Script(KILL))
    monkeypatch.setenv(worker.JOB_UID, "second")
    monkeypatch.setenv(worker.RESCUE_JOB, json.dumps({"adopted": ["job"]}))
    run(Script(), start=2)
    assert "may move its loop by `start`" in caplog.text


def test_a_later_checkpoint_does_not_bring_back_the_numbers_of_another_size(job):
    def run(script, workers=1):
        if Path("last.pt").exists():
            script.model.load_state_dict(torch.load("last.pt"))
        for _, step in rdzv.batches(script.state, range(9)):
            script.learn(torch.rand(2, 4))
            script.trained.append(workers)
            if step == 6:
                torch.save(script.model.state_dict(), "last.pt")

    job.fail(partial(run, workers=2), Script(("backward", 3)))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ResumedStep, "size", property(lambda _: 2, lambda *_: None), raising=False)
        job.fail(run, Script(("begin", 7)))
    run(third := Script())
    assert set(third.trained) == {1}


class LateDraws:
    def __iter__(self):
        for _ in range(2 * BATCHES):
            yield int(torch.randint(2 * BATCHES, ()))


def test_a_sampler_that_draws_during_the_training_steps_aside(job):
    run = partial(train, make=lambda: DataLoader(Rows(), 2, sampler=LateDraws(), num_workers=1))
    job.fail(run, Script(("backward", 7)))
    assert "has another batch" in job.steps_aside(run, Script())


class UnseededShards(IterableDataset):
    def __iter__(self):
        for shard in (1, 0, 2) if unseen.start else (0, 1, 2):
            for number in range(8):
                yield torch.full((4,), 8.0 * shard + number)


@pytest.mark.parametrize("step", [7, pytest.param(9, id="at the end of a shard")])
def test_shards_in_another_order_step_aside(job, step):
    run = partial(train, make=lambda: DataLoader(UnseededShards(), 2))
    job.fail(run, Script(("backward", step)))
    assert "its shuffle has no fixed seed" in job.steps_aside(run, Script())


@pytest.mark.parametrize("kind", [DataLoader, PassingLoader])
def test_a_resume_frees_its_loader_without_a_collection(job, request, kind):
    """Otherwise its processes would live on."""

    def run(script):
        for _ in rdzv.epochs(script.state, range(1)):
            loader = kind(Rows(), 2)
            for _, batch in rdzv.batches(script.state, loader):
                script.learn(batch)
            reference = weakref.ref(loader)
            del loader
            assert reference() is None

    job.fail(run, Script(KILL))
    request.addfinalizer(gc.enable)
    gc.disable()
    run(Script())
