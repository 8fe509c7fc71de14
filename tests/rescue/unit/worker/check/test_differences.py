"""The check sees state that feeds no step, and says which part of a step differs."""

import copy
import threading

import pytest
import torch

import rdzv
from tests.rescue.unit.worker.loop_job import Script

pytestmark = pytest.mark.usefixtures("gradients")

unseen = threading.local()  # no rescue carries its attributes


def after_a_failure(job, run):
    unseen.is_resumed = False
    job.fail(run, Script(("backward", 4)))
    unseen.is_resumed = True
    return run


def averaging(update):
    def run(script):
        average = copy.deepcopy(script.model[0]).requires_grad_(False)
        for _, batch in rdzv.batches(script.state, script.loader):
            script.learn(batch)
            update(average.weight, script.model[0].weight.detach())

    return run


@pytest.mark.parametrize("is_counted", [True, False], ids=["counted", "through data"])
def test_a_frozen_average_is_named_however_slowly_it_has_moved(job, is_counted):
    def update(slow, fast):
        if not unseen.is_resumed:
            (slow if is_counted else slow.data).lerp_(fast, 1e-6)

    alert = job.steps_aside(after_a_failure(job, averaging(update)), Script())
    assert "in state that feeds no step: step 4 on rank 0 no longer changes `average.weight`." in alert


def test_an_average_with_other_values_is_named(job):
    run = averaging(lambda slow, fast: slow.lerp_(fast, 0.9 if unseen.is_resumed else 0.1))
    alert = job.steps_aside(after_a_failure(job, run), Script())
    assert "leaves other values in `average.weight`" in alert


def test_a_tensor_of_times_is_no_difference(job):
    def run(script):
        seconds = torch.zeros(2)
        for _, batch in rdzv.batches(script.state, script.loader):
            script.learn(batch)
            seconds += 9.0 if unseen.is_resumed else 0.1

    after_a_failure(job, run)(Script())
    assert job.said("checked") == ["steps 4 and 5 are the same as before the failure"]
