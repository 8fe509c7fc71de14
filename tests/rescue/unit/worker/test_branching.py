"""A named rescue continues with new settings, becomes a trainer's checkpoint, or is only looked at."""

import gc
import json
import os
import sys
from pathlib import Path
from unittest import mock

import pytest
import torch
from torch.optim import lr_scheduler as schedules
from torch.utils.data import DataLoader

import rdzv
from rdzv.api import worker
from rdzv.node.cli.options import parse
from rdzv.rescue.worker import launcher_link
from tests.rescue.unit.worker.later_job import Refusal, files_of
from tests.rescue.unit.worker.loop_job import Broken, Notes

pytestmark = pytest.mark.filterwarnings("ignore")  # Lightning gives advice

SAVED = 6  # the step, in the second epoch
ROWS = torch.arange(64.0).view(16, 4).cos()
SCHEDULES = {
    "none": lambda optimizer, steps: None,
    "cosine": schedules.CosineAnnealingLR,
    "lambda": lambda optimizer, steps: schedules.LambdaLR(optimizer, lambda step: 1 - step / steps),
    "cycle": lambda optimizer, steps: schedules.OneCycleLR(optimizer, optimizer.defaults["lr"], steps + 1),
    "sequence": lambda optimizer, steps: schedules.SequentialLR(
        optimizer, [schedules.LinearLR(optimizer, total_iters=2), schedules.CosineAnnealingLR(optimizer, steps)], [2]
    ),
    "plateau": lambda optimizer, steps: schedules.ReduceLROnPlateau(optimizer, factor=0.5, patience=1),
}


class Training:
    """It notes the settings of each update, or takes those that are `forced` on it."""

    def __init__(self, *, rate=0.1, decay=0.1, epochs=3, beta=0.9, batch=4, schedule="cosine", breaks_at=None):
        torch.manual_seed(0)
        self.net = torch.nn.Linear(4, 4)
        self.rate, self.decay, self.beta, self.schedule = rate, decay, beta, schedule
        self.epochs, self.batch, self.accumulation = epochs, batch, 1
        self.breaks_at = breaks_at
        self.used = Notes()
        self.forced = None
        self.checkpoint = None

    def optimize(self):
        groups = [{"params": [self.net.weight]}, {"params": [self.net.bias], "weight_decay": 0.0}]
        optimizer = torch.optim.AdamW(groups, self.rate, (self.beta, 0.99), weight_decay=self.decay)
        return optimizer, SCHEDULES[self.schedule](optimizer, 4 * self.epochs)

    def loss(self, rows, step, optimizer):
        loss = (self.net(rows) - rows.sin()).square().mean()
        if step == self.breaks_at:
            raise Broken
        groups = optimizer.param_groups
        for group, forced in zip(groups, self.forced[step] if self.forced else (), strict=False):
            group.update(forced)
        self.used.append([{name: group[name] for name in ("lr", "weight_decay", "betas")} for group in groups])
        return loss

    def loop(self):
        optimizer, scheduler = self.optimize()
        loader = DataLoader(ROWS, self.batch, shuffle=True)
        state = rdzv.State(model=self.net, optimizer=optimizer)
        for _ in rdzv.epochs(state, range(self.epochs)):
            for _, rows in rdzv.batches(state, loader):
                optimizer.zero_grad()
                self.loss(rows, state.step, optimizer).backward()
                optimizer.step()
                state.step += 1
                if scheduler is not None:
                    scheduler.step(*([1.0] if self.schedule == "plateau" else []))

    def transformers(self):
        import transformers

        from rdzv.rescue.frameworks.transformers import rescue

        loss = self.loss

        class Model(torch.nn.Module):
            def forward(self, rows):
                return {"loss": loss(rows, trainer.state.global_step, trainer.optimizer)}

        model = Model()
        model.net = self.net
        options = {"learning_rate": self.rate, "weight_decay": self.decay, "adam_beta1": self.beta}
        options |= {"per_device_train_batch_size": self.batch, "gradient_accumulation_steps": self.accumulation}
        options |= {"num_train_epochs": self.epochs, "save_steps": 2, "save_total_limit": 1}
        arguments = transformers.TrainingArguments("trained", use_cpu=True, disable_tqdm=True, **options)
        trainer = transformers.Trainer(model, arguments, train_dataset=[{"rows": row} for row in ROWS])
        rescue.train(transformers.Trainer.train, trainer, self.checkpoint)

    def lightning(self):
        import pytorch_lightning as lightning

        from rdzv.rescue.frameworks.lightning import rescue

        loss, optimize = self.loss, self.optimize

        class Model(lightning.LightningModule):
            def training_step(self, rows):
                return loss(rows, self.global_step, self.trainer.optimizers[0])

            def configure_optimizers(self):
                optimizer, scheduler = optimize()
                return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

        model = Model()
        model.net = self.net
        off = dict.fromkeys(("logger", "enable_progress_bar", "enable_model_summary"), False)
        saver = lightning.callbacks.ModelCheckpoint("trained", every_n_train_steps=2)
        trainer = lightning.Trainer(max_epochs=self.epochs, callbacks=[saver], **off)
        rescue.fit(lightning.Trainer.fit, trainer, model, DataLoader(ROWS, self.batch), ckpt_path=self.checkpoint)

    def weights(self):
        return torch.nn.utils.parameters_to_vector(self.net.parameters()).tolist()


@pytest.fixture
def plainly(monkeypatch, tmp_path):
    """Return a function that runs a training without --rescue, in another folder."""
    monkeypatch.setattr("rdzv.rescue.worker.drivers.trainer.run.is_secondary", lambda error: isinstance(error, Broken))

    gc.freeze()  # as in a zygote, so that the search for schedulers does not read the objects of other tests

    def run(train, training):
        with monkeypatch.context() as patch:
            patch.setattr(launcher_link, "is_open", lambda: False)
            patch.chdir(tmp_path)
            train(training)
        return training

    yield run
    gc.unfreeze()


@pytest.mark.parametrize(
    ("driver", "schedule"), [*(("loop", name) for name in SCHEDULES), ("transformers", ""), ("lightning", "cosine")]
)
def test_new_settings_equal_a_run_that_changes_them_at_that_step(job, name_rescue, plainly, caplog, driver, schedule):
    train = getattr(Training, driver)
    new = {"rate": 0.05, "decay": 0.3, "epochs": 4, "schedule": schedule}
    forced = plainly(train, Training(schedule=schedule)).used[:SAVED] + plainly(train, Training(**new)).used[SAVED:]
    wanted = Training(**new)
    wanted.forced = forced
    plainly(train, wanted)
    job.fail(train, Training(schedule=schedule, breaks_at=SAVED))
    source = name_rescue(has_new_settings=True)
    before = files_of(source)
    for step in (SAVED, SAVED + 1):  # before the branch has a step, and after that
        job.fail(train, Training(**new, breaks_at=step))
    train(last := Training(**new))
    assert last.weights() == wanted.weights()
    assert caplog.text.count(f"weight_decay at step {SAVED} from 0.1 to 0.3") == 2
    assert files_of(source) == before


def test_a_script_that_drops_its_scheduler_gets_its_constant_rate(job, name_rescue, plainly):
    job.fail(Training.loop, Training(breaks_at=SAVED))
    name_rescue(has_new_settings=True)
    first = Training(schedule="none", rate=0.02, breaks_at=SAVED + 2)
    job.fail(Training.loop, first)
    last = Training(schedule="none", rate=0.02)
    last.loop()
    assert [groups[0]["lr"] for groups in (*first.used, *last.used)] == [0.02] * (12 - SAVED)


def test_transformers_can_divide_its_batch_in_another_way(job, name_rescue, plainly):
    job.fail(Training.transformers, Training(breaks_at=SAVED))
    name_rescue(has_new_settings=True)
    first, last = Training(batch=2, breaks_at=SAVED + 1), Training(batch=2)
    first.accumulation = last.accumulation = 2
    job.fail(Training.transformers, first)
    last.transformers()
    assert last.weights() == pytest.approx(plainly(Training.transformers, Training()).weights(), abs=1e-5)


@pytest.mark.parametrize("driver", ["loop", "transformers", "lightning"])
def test_a_change_that_cannot_be_applied_is_refused_before_any_update(job, name_rescue, plainly, driver):
    train = getattr(Training, driver)
    job.fail(train, Training(breaks_at=SAVED))
    name_rescue(has_new_settings=True)
    for change, why in (({"beta": 0.5}, "beta"), ({"batch": 2}, "batch"), ({"epochs": 1}, "ends before|passed over")):
        with pytest.raises(Refusal, match=why):
            exec("train(training)", {"train": train, "training": (training := Training(**change))})
        assert len(training.used) == 0
        job.restart()


@pytest.mark.parametrize("driver", ["loop", "transformers", "lightning"])
def test_new_settings_without_a_change_are_refused_and_the_saved_ones_go_on(job, name_rescue, plainly, driver):
    train = getattr(Training, driver)
    job.fail(train, Training(breaks_at=SAVED))
    source = name_rescue(has_new_settings=True)
    with pytest.raises(Refusal, match=r"sees no change .* --rescue-settings=saved goes on") as refusal:
        exec("train(training)", {"train": train, "training": (training := Training())})
    advised = [word for word in str(refusal.value).split() if word.startswith("--")]
    assert parse(["--standalone", f"--rescue-from={source.stem}", *advised, __file__], {}).rescue
    assert len(training.used) == (driver != "loop")  # a trainer makes its saved step again
    job.restart()
    given = json.loads(os.environ[worker.RESCUE_JOB]) | {"has_new_settings": False, "launcher": "third"}
    with mock.patch.dict(os.environ, {worker.RESCUE_JOB: json.dumps(given), worker.JOB_UID: "third"}):
        train(last := Training())
    assert len(last.used) <= 12 - SAVED + 1
    assert last.weights() == plainly(train, Training()).weights()


def test_a_schedule_that_differs_only_later_is_a_change(job, name_rescue, plainly, monkeypatch):
    for step in (8, 10):
        monkeypatch.setitem(SCHEDULES, step, lambda optimizer, _, at=step: schedules.MultiStepLR(optimizer, [at]))
    job.fail(Training.loop, Training(schedule=8, breaks_at=SAVED))
    name_rescue(has_new_settings=True)
    Training.loop(last := Training(schedule=10))
    assert last.weights() == plainly(Training.loop, Training(schedule=10)).weights()


def test_a_scheduler_with_fractional_epochs_is_refused(job, name_rescue, plainly):
    def train(training):
        optimizer, _ = training.optimize()
        scheduler = schedules.CosineAnnealingWarmRestarts(optimizer, 3)
        for step, rows in rdzv.batches(rdzv.State(model=training.net, optimizer=optimizer), list(ROWS)):
            training.loss(rows, step, optimizer).backward()
            optimizer.step()
            scheduler.step(step / 4)

    job.fail(train, Training(schedule="none", breaks_at=SAVED))
    name_rescue(has_new_settings=True)
    with pytest.raises(Refusal, match="fractional epochs"):
        train(Training(schedule="none", rate=0.05))


def test_a_rate_from_a_restored_variable_is_refused(job, name_rescue):
    def train(training):
        optimizer, _ = training.optimize()
        for step, rows in rdzv.batches(rdzv.State(model=training.net, optimizer=optimizer), list(ROWS)):
            training.rate *= 0.99
            optimizer.param_groups[0]["lr"] = training.rate
            training.loss(rows, step, optimizer).backward()
            optimizer.step()

    job.fail(train, Training(schedule="none", breaks_at=SAVED))
    name_rescue(has_new_settings=True)
    with pytest.raises(Refusal, match="has set its lr back"):
        train(Training(schedule="none", rate=0.05))


@pytest.mark.parametrize(("driver", "step"), [("transformers", SAVED), ("lightning", 8)])
def test_an_export_is_a_checkpoint_that_the_trainer_continues(job, name_rescue, plainly, monkeypatch, driver, step):
    train = getattr(Training, driver)
    job.fail(train, Training(breaks_at=step))
    source = name_rescue(export=str(Path("export").absolute()))
    before = files_of(source), sorted(Path("trained").rglob("*"))
    monkeypatch.setattr(launcher_link, "end_script", sys.exit)
    with pytest.raises(SystemExit):
        train(Training())
    assert (files_of(source), sorted(Path("trained").rglob("*"))) == before
    continued = Training()
    (continued.checkpoint,) = job.said("exported")
    assert list(Path("export").absolute().iterdir()) == [Path(continued.checkpoint)]
    assert plainly(train, continued).weights() == plainly(train, Training()).weights()
    assert len(continued.used) == 12 - step
    job.restart()
    with pytest.raises(Refusal, match="exists"):
        train(Training())


def test_a_loop_cannot_be_exported(job, name_rescue):
    job.fail(Training.loop, Training(breaks_at=SAVED))
    name_rescue(export="export")
    with pytest.raises(Refusal, match="rdzvctl rescues export"):
        Training().loop()


def test_a_loop_without_epochs_has_not_ended_its_training(job, name_rescue):
    def twice(make):
        for _ in range(2):
            make().loop()

    job.fail(twice, lambda: Training(breaks_at=SAVED))
    source = name_rescue()
    twice(lambda: Training(epochs=0))
    assert job.said("continues")
    assert not source.read()["has_ended"]
    assert "advanced" not in [word for word, *_ in job.verdicts]
