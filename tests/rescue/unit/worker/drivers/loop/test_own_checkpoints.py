"""A loop that also loads its own checkpoint resumes from the later of that and its rescue."""

import os
from functools import partial
from itertools import count
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader

import rdzv
from rdzv.api import worker
from rdzv.rescue.worker.drivers.loop import own_checkpoint
from rdzv.rescue.worker.drivers.loop.declared import DeclaredTraining
from rdzv.rescue.worker.drivers.loop.place import Loaded, LoopPlace, Winner, winner
from rdzv.rescue.worker.identity import fingerprints
from rdzv.state import shards
from tests.rescue.unit.worker.later_job import end_job
from tests.rescue.unit.worker.loop_job import BATCHES, Notes, Script


@pytest.mark.parametrize(
    ("loaded", "is_cut", "found"),
    [
        (Loaded(step=None, updates=0, start=0), False, Winner.SNAPSHOT),
        (Loaded(step=8, updates=8, start=1), False, Winner.SNAPSHOT),
        (Loaded(step=8, updates=8, start=1), True, Winner.CHECKPOINT),
        (Loaded(step=10, updates=0, start=0), False, Winner.CHECKPOINT),
        (Loaded(step=11, updates=11, start=2), False, Winner.CHECKPOINT),
        (Loaded(step=None, updates=16, start=0), False, Winner.CHECKPOINT),
        (Loaded(step=None, updates=0, start=2), False, Winner.CHECKPOINT),
        (Loaded(step=11, updates=11, start=1, is_finite=False), False, Winner.SNAPSHOT),
        (Loaded(step=11, updates=11, start=2, is_finite=False), False, Winner.NEITHER),
        (Loaded(step=8, updates=8, start=1, is_finite=False), True, Winner.NEITHER),
    ],
)
def test_a_checkpoint_wins_if_it_is_as_far_or_has_moved_the_script(loaded, is_cut, found):
    place = LoopPlace(epoch_item=1, index=4, updates=10)
    assert winner(loaded, place, 10, has_epochs=True, is_new=True, is_cut=is_cut, is_exact=False) is found


@pytest.mark.parametrize(
    ("start", "index", "is_cut", "found"),
    [
        (1, 4, False, Winner.SNAPSHOT),
        (1, 4, True, Winner.CHECKPOINT),
        (2, 4, False, Winner.CHECKPOINT),
        (1, 0, False, Winner.CHECKPOINT),
    ],
)
@pytest.mark.parametrize("step", [10, None])
def test_an_exact_snapshot_wins_a_tie_inside_an_epoch(step, start, index, is_cut, found):
    loaded = Loaded(step=step, updates=10, start=start)
    place = LoopPlace(epoch_item=1, index=index, updates=10)
    assert winner(loaded, place, 10, has_epochs=True, is_new=True, is_cut=is_cut, is_exact=True) is found


@pytest.mark.parametrize(
    ("breaks_at", "start", "first"), [(6, 1, (1, 0)), (8, 1, (1, 1)), (3, 1, (1, 0)), (6, 2, (2, 0))]
)
def test_the_later_of_the_rescue_and_the_checkpoint_of_the_script_counts(job, breaks_at, start, first):
    job.fail(Script.by_epochs, Script(("begin", breaks_at)))
    (second := Script()).start = start
    second.by_epochs()
    assert second.trained[0] == first
    assert second.trained[-1] == (2, 5)


@pytest.mark.parametrize("kind", ["range", "bar", "count"])
@pytest.mark.parametrize(("start", "first"), [(5, 7), (7, 7), (8, 8)])
def test_a_loop_by_steps_that_loads_its_checkpoint_loses_no_step(job, kind, start, first):
    steps = pytest.importorskip("tqdm").trange if kind == "bar" else range

    def run(script):
        numbers = count(script.start) if kind == "count" else steps(script.start, 12)
        for _, number in rdzv.batches(script.state, numbers):
            if number == 12:
                break
            script.trained.append(number)
            script.learn(torch.rand(2, 4))

    job.fail(run, Script(("begin", 8)))
    (second := Script()).start = start
    run(second)
    assert second.trained == list(range(first, 12))


def with_checkpoints(script, *, passes_over=False):
    """Plain SGD counts no steps."""
    script.optimizer = script.state.optimizer = torch.optim.SGD(script.model.parameters(), lr=0.1)
    if os.path.exists("last.pt"):
        script.start, script.state.step, weights = torch.load("last.pt")
        script.model.load_state_dict(weights)
    for epoch in rdzv.epochs(script.state, range(0 if passes_over else script.start, 3)):
        if passes_over and epoch < script.start:
            continue
        for i, batch in rdzv.batches(script.state, script.loader):
            script.trained.append((epoch, i))
            script.learn(batch)
        torch.save((epoch + 1, script.state.step, script.model.state_dict()), "last.pt")
    script.at("after")
    os.remove("last.pt")


@pytest.mark.parametrize("integer", [int, np.int64])
def test_the_checkpoint_wins_if_the_script_adds_its_epoch_to_the_item(job, caplog, integer):
    def run(script):
        if os.path.exists("last.pt"):
            epochs, weights = torch.load("last.pt")
            script.start = integer(epochs)
            script.model.load_state_dict(weights)
        for index in rdzv.epochs(script.state, range(100)):
            epoch = script.start + index
            if epoch == 4:
                break
            for i, batch in rdzv.batches(script.state, script.loader):
                script.trained.append((epoch, i))
                script.learn(batch)
            if epoch == 0:
                torch.save((epoch + 1, script.model.state_dict()), "last.pt")

    job.fail(run, Script(("begin", 2 * BATCHES + 3)))
    run(second := Script())
    assert second.trained == [(epoch, i) for epoch in (1, 2, 3) for i in range(BATCHES)]
    assert "may move its loop by `script.start`" in caplog.text


def test_a_later_job_that_cuts_its_loader_at_the_saved_step_draws_no_further_seed(job, monkeypatch):
    def run(script):
        done = 0
        if os.path.exists("last.pt"):
            monkeypatch.setenv(worker.JOB_UID, "second")
            monkeypatch.setenv(worker.RESCUE_JOB, '{"adopted": ["job"]}')
            done, weights = torch.load("last.pt")
            script.model.load_state_dict(weights)
        for epoch in rdzv.epochs(script.state, range(done // BATCHES, 2)):
            rows = list(range(2 * BATCHES))[2 * max(0, done - epoch * BATCHES) :]
            for _, batch in rdzv.batches(script.state, DataLoader(script.samples, 2, sampler=rows)):
                script.learn(batch)
                if script.state.step == 3:
                    torch.save((3, script.model.state_dict()), "last.pt")
        os.remove("last.pt")

    job.resume(run, ("backward", 3))


def test_a_snapshot_after_the_checkpoint_has_its_random_state(job):
    assert job.resume(with_checkpoints, ("begin", 9)).trained[0] == (1, 2)


@pytest.mark.parametrize(("breaks_at", "first"), [(("begin", 6), [(1, 0)]), (("after", 18), [])])
def test_no_step_before_a_loaded_checkpoint_is_repeated(job, breaks_at, first):
    job.fail(with_checkpoints, Script(breaks_at))
    with_checkpoints(second := Script())
    assert second.trained[:1] == first


@pytest.mark.parametrize("is_known", [False, True])
def test_a_later_checkpoint_wins_if_the_script_passes_over_epochs(job, is_known):
    run = partial(with_checkpoints, passes_over=True)
    job.fail(run, Script(("begin", 6)))
    saved = torch.load("last.pt")
    saved[2]["0.weight"] += not is_known
    torch.save(saved, "last.pt")
    job.fail(run, second := Script(("begin", 6)))
    assert second.trained == [(1, 0)]
    torch.testing.assert_close(second.model.state_dict(), saved[2], rtol=0, atol=0)


def test_a_dropped_snapshot_is_not_blamed_on_its_shards(job):
    job.fail(with_checkpoints, Script(("begin", 6)))
    with_checkpoints(Script())
    assert job.said("not resumed")[0].startswith(own_checkpoint.AS_FAR)


def test_a_checkpoint_is_recognised_in_shards_of_another_size(job, monkeypatch):
    def run(script):
        script.optimizer = script.state.optimizer = torch.optim.SGD(script.model.parameters(), lr=0.1)
        if os.path.exists("last.pt"):
            script.model.load_state_dict(torch.load("last.pt"))
        for index, batch in rdzv.batches(script.state, script.loader):
            script.learn(batch)
            if index == 3:
                torch.save(script.model.state_dict(), "last.pt")

    def note_choice(loaded, *_, **__):
        steps.append(loaded.step)
        return Winner.SNAPSHOT

    steps = Notes()
    as_shards = SimpleNamespace(**vars(shards) | {"is_distributed": lambda _: True})
    monkeypatch.setattr(fingerprints, "shards", as_shards)
    job.fail(run, Script(("begin", 4)))
    monkeypatch.setattr(DeclaredTraining, "fingerprint", lambda _: "another size")
    monkeypatch.setattr(own_checkpoint, "winner", note_choice)
    job.fail(run, Script(("begin", 5)))
    assert set(steps[:]) == {4}


def test_a_script_may_skip_the_batches_before_its_own_checkpoint(job, caplog):
    def run(script):
        rows, skipped = torch.rand(2 * BATCHES, 4), 2 * (job.answer is not None)
        for _ in rdzv.epochs(script.state, range(1)):
            for _, batch in rdzv.batches(script.state, DataLoader(rows, 2, sampler=range(2 * skipped, len(rows)))):
                script.learn(batch)

    job.resume(run, ("backward", 4))
    assert len(caplog.messages) == 1


def test_a_later_job_keeps_its_options_beside_its_checkpoint(job, name_rescue):
    seen = Notes()

    def run(script, swa_start=9):
        args = SimpleNamespace(swa_start=swa_start)
        if os.path.exists("last.pt"):
            script.start, weights = torch.load("last.pt")
            script.model.load_state_dict(weights)
        for _, step in rdzv.batches(script.state, range(script.start, 12)):
            script.learn(torch.rand(2, 4))
            seen.append(args.swa_start)
            if step == 2:
                torch.save((3, script.model.state_dict()), "last.pt")

    job.fail(run, Script(("begin", 6)))
    name_rescue()
    run(Script(), swa_start=7)
    assert seen[-1] == 7


def each_third_step(script):
    """It loads the newest of its numbered checkpoints."""
    if found := sorted(Path().glob("step*.pt")):
        script.state.step, weights = torch.load(found[-1])
        script.model.load_state_dict(weights)
    for _, step in rdzv.batches(script.state, range(script.state.step, 12)):
        script.trained.append(step)
        script.learn(torch.rand(2, 4))
        if step % 3 == 2:
            torch.save((step + 1, script.model.state_dict()), f"step{step + 1:02}.pt")


@pytest.mark.parametrize(("removed", "first"), [("step06.pt", 3), ("step03.pt", 7)])
def test_a_later_job_goes_back_if_its_newest_checkpoint_is_gone(job, caplog, monkeypatch, removed, first):
    monkeypatch.setenv(worker.RESCUE_JOB, '{"takes_latest": true, "owner": {"chain": "train"}}')
    job.fail(each_third_step, Script(("backward", 8)))
    end_job(job)
    os.remove(removed)
    job.restart()
    monkeypatch.setenv(worker.JOB_UID, "later")
    exec("run(script)", {"run": each_third_step, "script": (second := Script())})
    assert min(second.trained[0], 7) == first, "the snapshot has step 7 or 8"
    assert ("step06.pt is gone" in caplog.text) == ("--rescue-from=" in caplog.text) == (first == 3)
