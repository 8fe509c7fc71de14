"""The data set, the collator and the sampler of a trainer go on after a rescue as they would have without one."""

# ruff: noqa: F811
import logging
import random
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset, Sampler, Subset

from rdzv import stopping
from rdzv.observer.data_state import DataState
from rdzv.rescue import launcher_link
from rdzv.rescue.data.trainer_data import SAMPLERS
from tests.unit.data_sets import CACHES, CARRIED, KINDS, LEFT_OUT, ROWS, Curriculum, end_loader_processes, stacked
from tests.unit.loop_job import Broken, job  # noqa: F401  a fixture
from tests.unit.test_rescue_worker import worker  # noqa: F401  a fixture

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("optimizers"), pytest.mark.filterwarnings("ignore")]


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

        from rdzv.integrations.transformers import rescue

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
        import lightning

        from rdzv.integrations.lightning import rescue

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
    monkeypatch.setattr("rdzv.rescue.drivers.trainer.run.is_secondary", lambda error: isinstance(error, Broken))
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


@pytest.mark.parametrize("workers", [0, 2])
@pytest.mark.parametrize("kind", [*CARRIED, "collator", "curriculum", "switched", "taught"])
def test_what_the_data_changes_goes_on(job, monkeypatch, caplog, framework, kind, workers):
    resumes_exactly(job, monkeypatch, caplog, framework, kind, workers)


@pytest.mark.parametrize(
    ("framework", "kind"),
    [("transformers", "masked"), ("transformers", "masked stream"), ("lightning", "masked")],
    indirect=["framework"],
)
def test_a_seeded_collator_of_transformers_keeps_its_generator(job, monkeypatch, caplog, framework, kind):
    resumes_exactly(job, monkeypatch, caplog, framework, kind, 0)


def test_persistent_processes_keep_the_data_of_the_first_epoch(job, monkeypatch, caplog, framework):
    resumes_exactly(job, monkeypatch, caplog, framework, "persistent", 2)


@pytest.mark.parametrize("framework", ["lightning"], indirect=True)
@pytest.mark.parametrize(("loaders", "workers"), [("new", 0), ("new", 2), ("several", 0)])
def test_other_loaders_of_lightning_go_on(job, monkeypatch, caplog, framework, loaders, workers):
    resumes_exactly(job, monkeypatch, caplog, framework, "mixup", workers, loaders=loaders)


@pytest.mark.parametrize("framework", ["transformers"], indirect=True)
@pytest.mark.parametrize("kind", ["stream", "taught"], ids=["a step changes the stream", "a load runs the model"])
def test_the_check_catches_data_that_depends_on_the_steps(job, framework, kind):
    def train(breaks_at):
        script = Script(kind, 0, breaks_at=breaks_at)
        if kind == "taught":
            script.net.append(torch.nn.Linear(4, 1)).append(script.rows.teacher)
        script.train(framework)

    job.fail(train, 3)
    train(None)
    assert "has another batch" in job.said("differs")[0]


@pytest.mark.parametrize("kind", ["mixup", "curriculum"])
def test_it_goes_on_with_accumulation(job, monkeypatch, caplog, framework, kind):
    resumes_exactly(job, monkeypatch, caplog, framework, kind, 0, steps=(1, 4, 6), accumulation=3)


@pytest.mark.parametrize("framework", ["transformers"], indirect=True)
@pytest.mark.parametrize("workers", [0, 2])
@pytest.mark.parametrize("sampler", ["numpy", "python", "lazy"])
def test_a_sampler_with_its_own_generator_keeps_its_order(job, monkeypatch, caplog, framework, sampler, workers):
    resumes_exactly(job, monkeypatch, caplog, framework, "opened", workers, sampler=sampler)


@pytest.mark.parametrize("workers", [0, 2])
@pytest.mark.parametrize("kind", LEFT_OUT)
def test_what_cannot_be_carried_is_named_before_any_failure(job, caplog, framework, kind, workers):
    Script(kind, workers).train(framework)
    assert [LEFT_OUT[kind] in it and "not carried" in it for it in lines(caplog)] == [True]


def test_a_stop_waits_for_a_step_that_is_not_in_doubt(job, monkeypatch, caplog, framework):
    steps = []
    with monkeypatch.context() as patch:
        patch.setattr(stopping, "_state", stopping._State())

        def should_stop():
            steps.append(1)
            stopping._state.stopped = len(steps) >= 4
            return stopping._state.stopped

        patch.setattr(f"rdzv.integrations.{framework}.should_stop", should_stop)
        patch.setattr("rdzv.rescue.check.stale_steps.PossiblyStaleSteps.compare_skipped", lambda _: len(steps) == 4)
        with pytest.raises(SystemExit):
            Script("opened", 0).train(framework)
    job.restart()
    Script("opened", 0).train(framework)
    assert (lines(caplog), "resuming from the rescue of step 5" in caplog.text) == ([], True)


def test_an_earlier_state_undoes_later_changes_of_tensors_or_names_them():
    (rows := Curriculum()).labels = [torch.zeros(2) for _ in range(100)]
    rows.scores, rows.images = np.zeros(100_000), np.zeros(3_000_000)
    state = DataState({"dataset": rows})
    rows.labels[99][0] = rows.scores[5] = 1
    state.read_whole()
    state.put(b"")
    assert (rows.labels[99][0], rows.scores[5]) == (0, 0)
    rows.images[5] = 1
    state.read_whole()
    state.put(b"")
    assert state.left_out["dataset.images"].what == "too large to undo its changes"


def test_at_another_size_a_data_set_keeps_only_its_numbers():
    def make(rank, size):
        (rows := Curriculum()).share = list(range(rank, 8, size))
        return rows, DataState({"dataset": rows, "sampler": OwnOrder("python")})

    (old, saved), (new, state) = make(0, 2), make(2, 4)
    old.level = 3
    old.share.reverse()
    assert state.restore_numbers(saved.read(is_audit=True), SAMPLERS) == "dataset.share"
    assert (new.level, new.share) == (3, [2, 6])


@pytest.mark.parametrize("make", [partial(SimpleNamespace, level=3, log=logging.getLogger()), lambda: partial(abs)])
def test_a_new_object_with_a_part_of_its_process_is_no_open_file(make):
    state = DataState({"dataset": (rows := Curriculum())})
    rows.made = make()
    state.read(is_audit=True)
    assert list(state.left_out) == ["dataset.made"]
