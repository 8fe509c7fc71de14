"""A resume has the split and the files of its saved step, or steps aside."""

import json
import os
from itertools import count

import numpy as np
import pytest
import torch
from torch.utils.data import Subset, dataset, random_split

import rdzv
from rdzv.api import worker
from rdzv.rescue.worker import launcher_link
from rdzv.rescue.worker.identity import splits
from tests.rescue.unit.worker.gaps import each_driver, loop, resumed_steps
from tests.rescue.unit.worker.loop_job import Script

pytestmark = [
    pytest.mark.filterwarnings("ignore"),
    pytest.mark.usefixtures("gaps"),
]


@pytest.fixture(autouse=True)
def _with_alerts(monkeypatch):
    monkeypatch.setattr(launcher_link, "_is_wanted", lambda _: True)


def as_script(run):
    exec("run(script)", {"run": run, "script": Script()})


def with_subset(train, later):
    def run(script):
        held_out = Subset(range(9), [1, 2] if script.breaks_at else later)
        train(script)
        return held_out

    return run


@each_driver
def test_a_subset_with_other_members_steps_aside(job, train):
    run = with_subset(train, [1, 3])
    job.fail(run, Script(("begin", 7)))
    assert "`held_out` has other rows" in job.steps_aside(run, Script())


@pytest.mark.parametrize(("later", "is_inexact"), [([2, 1], False), ([1, 2, 3], False), ([1, 3], True)])
def test_another_order_or_length_and_an_inexact_job_resume(job, caplog, monkeypatch, later, is_inexact):
    monkeypatch.setenv(worker.RESCUE_JOB, json.dumps({"interval_s": 60, "is_inexact": is_inexact}))
    run = with_subset(loop, later)
    job.fail(run, Script(("begin", 17)))
    as_script(run)
    assert (resumed_steps(caplog), job.said("unfit")) == ([14], [])


def test_a_script_with_its_checkpoint_resumes_with_another_subset(job, caplog):
    def train(script):
        if os.path.exists("last.pt"):
            script.model.load_state_dict(torch.load("last.pt"))
        loop(script, lambda script: script.state.step == 2 and torch.save(script.model.state_dict(), "last.pt"))

    run = with_subset(train, [1, 3])
    job.fail(run, Script(("begin", 17)))
    as_script(run)
    assert (resumed_steps(caplog), job.said("unfit")) == ([14], [])


@pytest.mark.parametrize("has_generator", [False, True])
def test_the_first_round_names_a_split_without_a_seed(job, caplog, monkeypatch, has_generator):
    def run(script):
        torch.manual_seed(1 << 40)  # as in a process that has set none
        parts = random_split(range(9), [4, 5], **{"generator": torch.Generator()} if has_generator else {})
        loop(script)
        return parts

    monkeypatch.setattr(dataset, "randperm", lambda *args, **named: splits.permute(torch.randperm, *args, **named))
    job.fail(run, Script(("begin", 3)))
    assert ("random_split() without a seed" in caplog.text) != has_generator


def summing(steps):
    """It uses NumPy, because a loop saves the step of a `torch.save` at once."""

    def add(script):
        if script.state.step in steps:
            np.save("sum.npy", 1 + (np.load("sum.npy") if os.path.exists("sum.npy") else 0))

    return add


@each_driver
def test_a_repeated_step_does_not_read_its_own_output(job, train):
    def run(script):
        train(script, summing((3, 16)))

    job.fail(run, Script(("begin", 18)))
    assert "a repeated step reads sum.npy" in job.steps_aside(run, Script())
    assert np.load("sum.npy") == 2


def test_a_new_file_counts_when_the_step_replaces_it(job):
    def run(script):
        loop(script, summing((16,)))

    job.fail(run, Script(("begin", 18)))
    assert "a repeated step reads sum.npy" in job.steps_aside(run, Script())
    assert np.load("sum.npy") == 1


def test_a_cache_and_a_file_that_is_written_again_may_be_read(job):
    def use(script):
        if script.state.step in (3, 16):
            np.save("last.npy", 1)
        if script.state.step in (16, 17):
            if not os.path.exists("cache.npy"):
                np.save("cache.npy", 1)
            assert np.load("cache.npy") == np.load("last.npy")

    job.fail(lambda script: loop(script, use), Script(("begin", 18)))
    as_script(lambda script: loop(script, use))
    assert job.said("unfit", "alert") == []


def test_other_times_of_files_are_no_reason(job):
    def run(script):
        loop(script, summing((3, 20)))

    job.fail(run, Script(("begin", 18)))
    os.utime("sum.npy", (1 << 31, 1 << 31))  # as in a copy of the run
    as_script(run)
    assert (np.load("sum.npy"), job.said("unfit", "alert")) == (2, [])


def test_a_later_read_steps_aside(job):
    def run(script):
        best = (3, 16) if script.breaks_at else ()
        loop(script, lambda script: script.state.step in best and np.save("best.npy", 1))
        np.load("best.npy")

    job.fail(run, Script(("begin", 18)))
    assert job.steps_aside(run, Script()).startswith("the script reads best.npy, which an earlier round has written")


def test_another_name_of_a_file_steps_aside(job):
    starts = count(160137)

    def run(script):
        stamp = f"20270104-{next(starts)}"
        loop(script, lambda script: script.state.step == 3 and torch.save(1, f"best_{stamp}.pt"))

    job.fail(run, Script(("begin", 7)))
    assert "best_20270104-160137.pt, which the script now calls best_20270104-160138" in job.steps_aside(run, Script())


def test_a_probe_replaces_no_file_of_the_loop(job, monkeypatch):
    def run(script):
        for _ in rdzv.epochs(script.state, range(1)):
            torch.save("probe", "top.pt")
            torch.save("probe", "new.pt")

    torch.save("saved step", "top.pt")
    monkeypatch.setattr(launcher_link, "is_probe", lambda: True)
    as_script(run)
    assert (torch.load("top.pt"), torch.load("new.pt")) == ("saved step", "probe")
