"""A script for both trainers whose data keeps a state."""

import random
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset, Sampler, Subset

from rdzv.rescue.worker import launcher_link
from tests.rescue.unit.worker.data_sets import CACHES, KINDS, ROWS, Curriculum, end_loader_processes, stacked
from tests.rescue.unit.worker.loop_job import Broken


class Stream(Curriculum, IterableDataset):
    def __iter__(self):
        return (self[it] for it in range(ROWS))


class Collator:
    level = 0

    def __init__(self, is_noisy):
        self.noise = np.random.default_rng(0) if is_noisy else None

    def __call__(self, samples):
        return {"rows": stacked(samples) + self.level + (self.noise.random() if self.noise else 0)}


LEVEL, IS_HARD, STAGE = 0.0, False, None


class Switched(Curriculum):
    """Hooks change the global variables and the class that it reads."""

    def __init__(self):
        globals().update(LEVEL=0.0, IS_HARD=False, STAGE=SimpleNamespace(shift=0.0))
        Settings.shift = 0.0

    def more(self, index):
        return super().more(index) + LEVEL + IS_HARD + STAGE.shift + Settings.shift

    def end_epoch(self):
        switch()


def switch():
    global LEVEL, IS_HARD, STAGE
    LEVEL, IS_HARD, STAGE = LEVEL + 0.3, not IS_HARD, SimpleNamespace(shift=LEVEL + 0.1)
    Settings.shift += 0.2


class Settings:
    shift = 0.0


class Taught(Curriculum):
    """Only this data set has its teacher, which hooks change."""

    def __init__(self):
        self.teacher = torch.nn.Linear(1, 1)

    def more(self, index):
        return super().more(index) + self.teacher(torch.ones(1)).item()

    def end_epoch(self):
        self.teacher.bias.data += 0.5


class Masking:
    level = 0

    def __init__(self):
        import tokenizers
        import transformers

        words = tokenizers.Tokenizer(tokenizers.models.WordLevel({it: at for at, it in enumerate("PMUabcd")}, "U"))
        tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=words, pad_token="P", mask_token="M")
        self.stock = transformers.DataCollatorForLanguageModeling(tokenizer, mlm_probability=0.5, seed=3)

    def __call__(self, samples):
        return {"rows": stacked(samples) + self.stock([[3, 4, 5, 6]] * len(samples))["input_ids"] / 9}


class ConstantStream(IterableDataset):
    def __len__(self):
        return ROWS

    def __iter__(self):
        return (torch.full([4], it / ROWS) for it in range(ROWS))


class OwnOrder(Sampler):
    def __init__(self, kind):
        self.kind, self.order = kind, list(range(ROWS))
        self.source = np.random.default_rng(0) if kind == "numpy" else random.Random(0)

    def __len__(self):
        return ROWS

    def __iter__(self):
        if self.kind == "lazy":
            return (self.source.randrange(ROWS) for _ in range(ROWS))
        self.source.shuffle(self.order)
        return iter(self.order)


class Script:
    """One run of a script, which raises Broken in the forward pass of a step."""

    def __init__(self, kind, workers, *, sampler=None, breaks_at=None, accumulation=1, loaders="one"):
        random.seed(0)
        torch.manual_seed(0)
        self.net = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Dropout(0.3))
        self.rows, self.collator = (
            (KINDS | {"stream": Stream, "switched": Switched, "persistent": Switched, "taught": Taught}).get(
                kind, Curriculum
            )(),
            Collator(kind == "collator"),
        )
        self.workers, self.breaks_at, self.accumulation = workers, breaks_at, accumulation
        self.kind, self.sampler, self.is_persistent = kind, sampler and OwnOrder(sampler), kind == "persistent"
        self.loaders = loaders
        if kind.startswith("masked"):
            self.rows, self.collator = ConstantStream() if "stream" in kind else self.rows, Masking()

    def transformers(self):
        import transformers

        from rdzv.rescue.frameworks.transformers import rescue

        breaks_at, sampler = self.breaks_at, self.sampler

        class Model(torch.nn.Module):
            def forward(self, rows):
                if trainer.state.global_step == breaks_at:
                    raise Broken
                return {"loss": (self.net(rows) - rows.sin() + IS_HARD).square().mean()}

        class Hooks(transformers.TrainerCallback):
            def on_epoch_begin(self, args, state, control, train_dataloader, **_):
                if isinstance(rows := train_dataloader.dataset, Curriculum):
                    rows.epoch += 1

            def on_epoch_end(self, args, state, control, train_dataloader, **_):
                getattr(train_dataloader.dataset, "end_epoch", bool)()

            def on_step_end(self, args, state, control, train_dataloader, model, **_):
                if isinstance(rows := train_dataloader.dataset, Curriculum):
                    rows.level += model.net[0].bias.sum().item() / 10
                    if not args.remove_unused_columns:  # that wraps the collator
                        train_dataloader.collate_fn.level += 0.01

        class Trainer(transformers.Trainer):
            def _get_train_sampler(self, *more):
                return sampler or super()._get_train_sampler(*more)

        options = {
            "disable_tqdm": True,
            "gradient_accumulation_steps": self.accumulation,
            "dataloader_num_workers": self.workers,
        }
        arguments = transformers.TrainingArguments(
            "trained", per_device_train_batch_size=2, learning_rate=0.1, save_strategy="no", use_cpu=True, **options
        )
        (model := Model()).net, arguments.remove_unused_columns = self.net, self.kind == "collator"
        trainer = Trainer(model, arguments, self.collator, self.rows, callbacks=[Hooks()])
        arguments.dataloader_persistent_workers = self.is_persistent
        rescue.train(transformers.Trainer.train, trainer)

    def lightning(self):
        import pytorch_lightning as lightning

        from rdzv.rescue.frameworks.lightning import rescue

        breaks_at = self.breaks_at

        class Model(lightning.LightningModule):
            def training_step(self, batch):
                if self.global_step == breaks_at:
                    raise Broken
                rows = batch["rows"] if isinstance(batch, dict) else batch[0]["rows"] + batch[1]["rows"]
                return (self.net(rows) - rows.sin()).square().mean()

            def on_train_epoch_start(self):
                if isinstance(rows := getattr(self.trainer.train_dataloader, "dataset", None), Curriculum):
                    rows.epoch += 1

            def on_train_epoch_end(self):
                getattr(getattr(self.trainer.train_dataloader, "dataset", None), "end_epoch", bool)()

            def on_train_batch_end(self, *_):
                if isinstance(rows := getattr(self.trainer.train_dataloader, "dataset", None), Curriculum):
                    rows.level += self.net[0].bias.sum().item() / 10

            def configure_optimizers(self):
                return torch.optim.Adam(self.parameters(), lr=0.1)

        off = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False)
        trainer = lightning.Trainer(
            default_root_dir="trained", max_epochs=3, accumulate_grad_batches=self.accumulation, **off
        )
        (model := Model()).net = self.net
        trainer.reload_dataloaders_every_n_epochs, model.train_dataloader = (
            int(self.loaders == "new"),
            self.for_lightning,
        )
        rescue.fit(lightning.Trainer.fit, trainer, model)

    def for_lightning(self):
        options = {"num_workers": self.workers, "persistent_workers": self.is_persistent, "collate_fn": self.collator}
        if self.loaders == "several":
            from torchdata.stateful_dataloader import StatefulDataLoader

            return [StatefulDataLoader(it, 2, **options) for it in (KINDS[self.kind](), self.rows)]
        return DataLoader(Subset(self.rows, range(ROWS)) if self.loaders == "new" else self.rows, 2, True, **options)

    def train(self, framework):
        try:
            getattr(self, framework)()
        finally:
            end_loader_processes()
        return [it.tolist() for it in self.net.parameters()]


@pytest.fixture(params=["transformers", "lightning"])
def framework(request, monkeypatch):
    if request.param == "lightning":
        import pytorch_lightning  # noqa: F401  the integration then takes this package
    monkeypatch.setattr("rdzv.rescue.worker.drivers.trainer.run.is_secondary", lambda error: isinstance(error, Broken))
    return request.param


def lines(caplog):
    return [it for it in caplog.messages if it.startswith("rdzv") and "resuming" not in it]


def resumes_exactly(job, monkeypatch, caplog, framework, *more, steps=(9, 15), **named):
    with monkeypatch.context() as patch:
        patch.setattr(launcher_link, "is_open", lambda: False)
        wanted = Script(*more, **named).train(framework)
    for step in steps:
        job.fail(lambda it: it.train(framework), Script(*more, **named, breaks_at=step))
    assert Script(*more, **named).train(framework) == wanted
    assert (caplog.text.count("resuming from"), job.said("differs")) == (len(steps), [])
    assert ["`dataset.kept` (too many changes) is not" in it for it in lines(caplog)] == [True] * (more[0] in CACHES)
