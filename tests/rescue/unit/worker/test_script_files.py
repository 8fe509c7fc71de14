"""The script's own files do not go back with a saved step, and its repeated steps can still remove and create them."""

import contextlib
import os
import shutil
from pathlib import Path

import pytest
import torch

import rdzv
from tests.rescue.unit.worker.gaps import STEPS, lightning, loop, resumed_steps, trainer
from tests.rescue.unit.worker.loop_job import Broken, Script

pytestmark = [
    pytest.mark.filterwarnings("ignore"),
    pytest.mark.usefixtures("gaps"),
]


def link_to_last(path):
    Path("last").touch()
    os.link("last", path)


@pytest.mark.parametrize(
    ("train", "make", "remove"),
    [
        (loop, Path.touch, lambda path: path.unlink()),
        (trainer, os.makedirs, lambda path: shutil.rmtree(str(path))),
        (lightning, Path.touch, lambda path: os.remove(str(path))),
        (loop, Path.mkdir, lambda path: os.rmdir(path)),
        (loop, link_to_last, lambda path: os.remove(path)),
    ],
)
def test_only_a_change_that_has_succeeded_once_succeeds_again(job, caplog, train, make, remove):
    def rotate(script):
        step = script.state.step
        if step in (2, 7):
            make(Path(f"weights-{step}"))
        if step in (8, 12):
            remove(Path("weights-2"))

    job.fail(lambda script: train(script, rotate), Script(("begin", 10)))
    with pytest.raises(FileNotFoundError):
        train(last := Script(), rotate)
    assert (resumed_steps(caplog), last.state.step) == ([4], 12)


def test_a_handler_around_the_step_sees_no_error_of_a_repeated_rotation(job):
    def train(script):
        for index, _ in rdzv.batches(script.state, range(12)):
            try:
                if index == 1:
                    Path("weights").touch()
                if index == 8:
                    os.remove("weights")
                script.learn(torch.rand(2, 4))
            except OSError:
                break

    job.fail(train, Script(("backward", 8)))
    train(second := Script())
    assert second.state.step == 12


def test_neither_does_a_handler_around_a_removal_and_its_list(job):
    def train(script):
        kept = []
        for index, _ in rdzv.batches(script.state, range(12)):
            script.learn(torch.rand(2, 4))
            kept.append(f"weights-{index}")
            Path(kept[-1]).touch()
            if len(kept) > 2:
                with contextlib.suppress(OSError):
                    os.remove(kept[0])
                    kept.pop(0)

    job.fail(train, Script(("backward", 8)))
    train(Script())
    assert sorted(map(str, Path().glob("weights-*"))) == ["weights-10", "weights-11"]


def test_a_trigger_that_has_ended_its_round_does_not_return(job):
    def poll(script):
        if script.state.step == 7 and script.breaks_at:
            Path("CRASH").touch()
        try:
            Path("CRASH").unlink()
        except FileNotFoundError:
            return
        raise Broken

    job.fail(lambda script: loop(script, poll), Script(("never", 0)))
    loop(second := Script(), poll)
    assert second.state.step == STEPS
