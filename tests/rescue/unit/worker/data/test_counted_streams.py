"""A stream without a state resumes exactly, although torchdata's loader only counts its batches."""

import json
import random

import pytest
import torch
from torchdata.stateful_dataloader import StatefulDataLoader

import rdzv
from rdzv.api import worker
from tests.rescue.unit.worker.gaps import Model, resumed_steps, rows
from tests.support.slow import slow

pytestmark = [
    pytest.mark.filterwarnings("ignore"),
    pytest.mark.usefixtures("gaps"),
]


class Shuffled(torch.utils.data.IterableDataset):
    def __init__(self):
        self.epochs = 0

    def __iter__(self):
        self.epochs += 1
        waiting = rows()[self.epochs :][:36]
        while waiting:
            yield waiting.pop(random.randrange(len(waiting)))


class WithLength(Shuffled):
    def __len__(self):
        return 36


def lightning(script, loader):
    import pytorch_lightning

    from rdzv.rescue.frameworks.lightning import rescue

    random.seed(1)  # after the imports, which draw numbers

    class Module(pytorch_lightning.LightningModule):
        def training_step(self, batch):
            return self.model(**batch)["loss"] * random.random()

        def on_train_batch_end(self, *_):
            script.state.step = self.global_step

        def configure_optimizers(self):
            return script.optimizer

    off = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False)
    module = Module()
    module.model = Model(script)
    made = pytorch_lightning.Trainer(default_root_dir="trained", max_epochs=2, **off)
    rescue.fit(pytorch_lightning.Trainer.fit, made, module, loader)


def loop(script, loader):
    random.seed(1)
    for _ in rdzv.epochs(script.state, range(2)):
        for _, batch in rdzv.batches(script.state, loader):
            script.learn(batch["rows"] * random.random())


@pytest.mark.parametrize("train", [loop, slow(lightning)])
@pytest.mark.parametrize(
    ("stream", "options"),
    [
        (Shuffled, {}),
        (WithLength, {}),
        pytest.param(Shuffled, {"num_workers": 1}, marks=pytest.mark.slow),
        pytest.param(Shuffled, {"num_workers": 1, "persistent_workers": True}, marks=pytest.mark.slow),
    ],
)
def test_two_resumes_in_each_epoch_change_nothing(job, train, stream, options):
    def run(script):
        train(script, StatefulDataLoader(stream(), 2, **options))

    job.resume(run, ("begin", 7), later=[("begin", step) for step in (12, 24, 30)])


@pytest.mark.parametrize("stream", [Shuffled, WithLength])
@pytest.mark.parametrize("step", [18, 19])
def test_the_last_and_the_first_step_of_an_epoch_are_replayed_exactly(job, monkeypatch, caplog, stream, step):
    def run(script):
        lightning(script, StatefulDataLoader(stream(), 2))

    monkeypatch.setenv(worker.RESCUE_JOB, '{"interval_s": 0}')
    job.resume(run, ("begin", step))
    assert resumed_steps(caplog) == [step]


@pytest.mark.parametrize("interval_s", [0, 60])
def test_an_iterator_that_a_step_renews_draws_the_same_numbers_again(job, monkeypatch, interval_s):
    def run(script):
        random.seed(1)
        loader = torch.utils.data.DataLoader(Shuffled(), 2)
        batches = iter(loader)
        for _ in rdzv.batches(script.state, range(34)):
            if (batch := next(batches, None)) is None:
                batches = iter(loader)
                batch = next(batches)
            script.learn(batch["rows"] * random.random())

    monkeypatch.setenv(worker.RESCUE_JOB, json.dumps({"interval_s": interval_s}))
    job.resume(run, ("begin", 26), later=[("begin", 31)])
