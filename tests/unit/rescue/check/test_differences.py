"""The check sees state that feeds no step, and says which part of a step differs."""

import copy
import json
import os
import threading

import pytest
import torch

import rdzv
from rdzv.rescue.check import records, steps
from rdzv.state import exchange
from tests.unit.rescue.loop_job import Broken, Script

pytestmark = [pytest.mark.usefixtures("gradients"), pytest.mark.xdist_group("optimizers")]

unseen = threading.local()  # no rescue carries its attributes


def alerts_after_a_resume(job, run):
    unseen.is_resumed = False
    job.fail(run, Script(("backward", 4)))
    unseen.is_resumed = True
    run(Script())
    return job.said("differs")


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

    [alert] = alerts_after_a_resume(job, averaging(update))
    assert "in state that feeds no step: step 4 on rank 0 no longer changes `average.weight`." in alert
    assert not job.said("checked")


def test_an_average_with_other_values_is_named(job):
    run = averaging(lambda slow, fast: slow.lerp_(fast, 0.9 if unseen.is_resumed else 0.1))
    [alert] = alerts_after_a_resume(job, run)
    assert "leaves other values in `average.weight`" in alert


def test_a_tensor_of_times_is_no_difference(job):
    def run(script):
        seconds = torch.zeros(2)
        for _, batch in rdzv.batches(script.state, script.loader):
            script.learn(batch)
            seconds += 9.0 if unseen.is_resumed else 0.1

    assert not alerts_after_a_resume(job, run)
    assert job.said("checked") == ["steps 4 and 5 are the same as before the failure"]


@pytest.mark.deep
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("framework", ["lightning"], indirect=True)
@pytest.mark.parametrize(("share", "freezes"), [(0.5, True), (0.5, False), (1.0, False)])
def test_a_trainer_compares_the_hooks_of_its_replayed_step(job, framework, share, freezes):
    import pytorch_lightning as lightning

    from rdzv.integrations.lightning import rescue

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(4, 4)
            self.average = copy.deepcopy(self.layer).requires_grad_(False)
            self.pair = None

        def training_step(self, batch):
            if self.global_step == 4 and not unseen.is_resumed:
                raise Broken
            return self.layer(batch).square().mean()

        def on_train_batch_end(self, *_):
            self.pair = self.pair or (self.average.weight.detach(), self.layer.weight.detach())
            if not (freezes and unseen.is_resumed):
                torch.Tensor.lerp_(*self.pair, share)

        def configure_optimizers(self):
            return torch.optim.Adam(self.layer.parameters())

    def run(script):
        trainer = lightning.Trainer(default_root_dir="trained", max_epochs=1, barebones=True)
        rescue.fit(lightning.Trainer.fit, trainer, Model(), torch.utils.data.DataLoader(script.samples, 2))

    alerts = alerts_after_a_resume(job, run)
    if freezes:
        assert "step 4 on rank 0 no longer changes `model.average.weight`" in alerts[0]
    else:
        assert "carried tensors" in job.said("checked")[0]


@pytest.mark.parametrize(
    ("shift", "text", "cause", "wrong_cause"),
    [
        (-3, "the data's position: step 4 on rank 0 has got the first batch of its epoch", "sampler", "seed"),
        (-1, "the data's position: step 4 on rank 0 has got a batch of step 3", "sampler", "seed"),
        (1, "the data's position: step 4 on rank 0 has got a batch of step 5", "sampler", "seed"),
        (20, "the batch: step 4 on rank 0 has another batch", "seed", "thread"),
    ],
)
def test_another_position_and_another_batch_have_their_own_causes(job, shift, text, cause, wrong_cause):
    def run(script):
        rows = torch.rand(30, 2, 4).roll(-shift if unseen.is_resumed else 0, 0)
        for _, batch in rdzv.batches(script.state, list(rows[:6])):
            script.learn(batch)

    [alert] = alerts_after_a_resume(job, run)
    assert alert.startswith(f"the resume differs in {text}")
    assert cause in alert
    assert wrong_cause not in alert


def test_data_that_ends_before_the_resumed_step_has_another_position(job):
    def run(script):
        for _, batch in rdzv.batches(script.state, iter(torch.rand(3 if unseen.is_resumed else 6, 2, 4))):
            script.learn(batch)

    [alert] = alerts_after_a_resume(job, run)
    assert "the data's position: step 4 on rank 0 has got no batch" in alert


@pytest.mark.parametrize("warn_only", [True, False])
def test_noise_of_a_gpu_never_discards_a_rescue_and_is_rounding_with_warn_only(job, monkeypatch, warn_only):
    def run(script):
        left_out = None
        script.model[0].weight.register_hook(lambda gradient: gradient * (1.001 if unseen.is_resumed else 1))
        for _, batch in rdzv.batches(script.state, script.loader):
            left_out = left_out or (number for number in range(9))
            script.learn(batch)

    monkeypatch.setattr(steps, "_uses_gpu", lambda: True)
    monkeypatch.setattr(torch, "are_deterministic_algorithms_enabled", lambda: True)
    monkeypatch.setattr(torch, "is_deterministic_algorithms_warn_only_enabled", lambda: warn_only)
    alerts = alerts_after_a_resume(job, run)
    assert not job.said("unfit")
    if warn_only:
        assert "within rounding" in job.said("checked")[0]
    else:
        assert "a kernel that is not deterministic" in alerts[0]


def test_a_record_has_the_rank_of_a_process_group_that_the_trainer_makes_late(job, monkeypatch):
    check = steps.StepCheck(pytest.fail)
    monkeypatch.setattr(exchange, "rank", lambda: 1)
    monkeypatch.setattr(exchange, "size", lambda: 2)
    check.begin("training", [], "", is_retry=False)
    check.begin_step(1)
    check.note_batch(torch.ones(2))
    check.close()
    assert [(record.rank, record.size) for record in records.read("training")] == [(1, 2)]


def test_a_record_of_release_0_7_opens(job):
    old = {"training": "", "rounds": ["a", ""], "rank": 0, "size": 1, "step": 1, "has_updated": True, "paused_in": 0}
    old["values"] = {"loss#1": ["float", "0.5", [0.5, 0.01]]}
    os.pwrite(job.records, json.dumps(old).encode() + b"\0", 4096)
    assert records.read("") == [records.StepRecord(**old)]


class Image(torch.Tensor):
    """Stands for a tensor with metadata."""


@pytest.mark.parametrize("part", ["batch", "input", "loss"])
def test_a_subclass_of_tensor_is_compared(job, part):
    def run(script):
        shift = {name: unseen.is_resumed and name == part for name in ("batch", "input", "loss")}
        for _, batch in rdzv.batches(script.state, list(torch.rand(6, 2, 4).as_subclass(Image) + shift["batch"])):
            script.optimizer.zero_grad()
            (script.model(batch + shift["input"]).sin().sum() + shift["loss"]).backward()
            script.at("backward")
            script.optimizer.step()
            script.state.step += 1

    [alert] = alerts_after_a_resume(job, run)
    assert f"has another {part}" in alert


@pytest.mark.deep
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("framework", ["lightning"], indirect=True)
def test_a_trainer_does_not_train_on_at_a_wrong_position(job, framework):
    import pytorch_lightning as lightning

    from rdzv.integrations.lightning import rescue

    class Forgetful(torch.utils.data.DataLoader):
        def state_dict(self):
            return {"epoch": 0}

        def load_state_dict(self, saved):
            pass

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(4, 4)

        def training_step(self, batch):
            if self.global_step == 4:
                raise Broken
            return self.layer(batch).square().mean()

        def configure_optimizers(self):
            return torch.optim.Adam(self.layer.parameters())

    def run(_):
        trainer = lightning.Trainer(default_root_dir="trained", max_epochs=1, barebones=True)
        rescue.fit(lightning.Trainer.fit, trainer, Model(), Forgetful(torch.rand(16, 4), 2))

    job.fail(run, Script())
    assert "differs in the data's position" in job.goes_back(run, Script())
