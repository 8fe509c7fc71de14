"""One training with unsaved steps, for each driver."""

import re

import pytest
import torch

import rdzv
from rdzv.api import worker
from rdzv.rescue.worker import launcher_link
from rdzv.rescue.worker.guards import divergence
from rdzv.rescue.worker.stores.slots import pace
from rdzv.rescue.worker.stores.slots.plan import Sender
from rdzv.rescue.worker.stores.slots.writes import Writes
from tests.rescue.unit.worker.loop_job import Broken

GAP = 10  # so a first round saves the steps 1 to 4, 14, 24 and 34
STEPS = 40


@pytest.fixture
def gaps(monkeypatch):
    monkeypatch.setenv(worker.RESCUE_JOB, '{"interval_s": 60}')
    monkeypatch.setattr(pace.Interval, "steps", property(lambda own: GAP if own.is_timed and own.seconds else 1))
    monkeypatch.setattr(pace.Interval, "steps_to_look", lambda *_: GAP)  # a busy machine would add votes
    monkeypatch.setattr(Writes, "state", lambda _: Sender.RESTING)  # the time of a write would move the votes
    monkeypatch.setattr(divergence, "of_process", divergence.Divergence())
    monkeypatch.setattr("rdzv.rescue.worker.drivers.trainer.run.is_secondary", lambda error: isinstance(error, Broken))


def nothing(*_):
    pass


class Model(torch.nn.Module):
    def __init__(self, script):
        super().__init__()
        self.net = script.model
        self.state = script.state
        self.at = script.at

    def forward(self, rows):
        self.at("begin")
        return {"loss": (self.net(rows) * getattr(self.net[0], "factor", 1) - rows.sin()).square().mean()}


def rows():
    return [{"rows": row} for row in torch.linspace(0, 9, 8 * STEPS).view(-1, 4)]


def loop(script, after_step=nothing):
    model = Model(script)
    for _, batch in rdzv.batches(script.state, torch.utils.data.DataLoader(rows(), 2)):
        script.optimizer.zero_grad()
        model(**batch)["loss"].backward()
        script.optimizer.step()
        script.state.step += 1
        after_step(script)


def trainer(script, after_step=nothing, **options):
    import transformers

    from rdzv.rescue.frameworks.transformers import rescue

    class Hooks(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            script.state.step = state.global_step
            control.should_save |= bool(after_step(script))

        def on_save(self, *_, **__):
            script.at("saved")

    fixed = {"use_cpu": True, "disable_tqdm": True, "per_device_train_batch_size": 2, "num_train_epochs": 1}
    folder = f"trained-{launcher_link.is_open()}"
    arguments = transformers.TrainingArguments(folder, learning_rate=0.1, **fixed | {"save_strategy": "no"} | options)
    made = transformers.Trainer(Model(script), arguments, train_dataset=rows(), callbacks=[Hooks()])
    rescue.train(transformers.Trainer.train, made, transformers.trainer_utils.get_last_checkpoint(folder))


def lightning(script, after_step=nothing, root="trained", **options):
    import pytorch_lightning

    from rdzv.rescue.frameworks.lightning import rescue

    class Module(pytorch_lightning.LightningModule):
        def training_step(self, batch):
            return self.model(**batch)

        def validation_step(self, _):
            script.at("evaluation")

        def on_train_batch_end(self, *_):
            script.state.step = self.global_step
            after_step(script)

        def configure_optimizers(self):
            return script.optimizer

    off = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False)
    made = pytorch_lightning.Trainer(default_root_dir=root, max_epochs=1, num_sanity_val_steps=0, **off | options)
    module = Module()
    module.model = Model(script)
    loaders = torch.utils.data.DataLoader(rows(), 2), torch.utils.data.DataLoader(rows()[:1])
    rescue.fit(pytorch_lightning.Trainer.fit, made, module, *loaders)


each_driver = pytest.mark.parametrize("train", [loop, trainer, lightning])


def resumed_steps(caplog):
    return list(map(int, re.findall(r"resuming from the \w+ of step (\d+)", caplog.text)))
