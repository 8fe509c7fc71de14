"""With `reload_dataloaders_every_n_epochs`, a rescued Trainer of Lightning gets the loaders that it had."""

import io
import os
import random
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, Dataset, Subset

from rdzv.rescue.worker import launcher_link
from tests.rescue.unit.worker.data_sets import end_loader_processes
from tests.rescue.unit.worker.loop_job import Broken
from tests.rescue.unit.worker.trainer_script import lines
from tests.support.slow import slow

pytestmark = pytest.mark.filterwarnings("ignore")


class Rows(Dataset):
    def __init__(self, level=0, rows=range(8)):
        self.level, self.rows = float(level), rows

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, at):
        return torch.arange(4.0).add(float(np.sum(self.rows[at])) + self.level + random.random()).sin()


class Cached(Rows):
    def __init__(self):
        super().__init__()
        self.cache = {}

    def __getitem__(self, at):
        if at not in self.cache:
            self.cache[at] = torch.full([4], at / 8), [[it] for it in range(400)]
        return self.cache[at]


def counted(_, data):
    data.calls += 1
    return Rows(data.calls)


def assigned(model, data):
    data.rows = Rows(data.rows.level / 2 + model.stage)
    return data.rows


def shard(model, data):
    data.rows = Rows(model.current_epoch, [[it] for it in range(3000)])
    return data.rows


def with_code(model, data):
    data.rows = Rows(model.current_epoch)
    data.rows.transforms = data.transforms = [lambda it: it]
    return data.rows


def shuffled(_, data):
    np.random.shuffle(data.order)
    return Rows(rows=data.order[:8].tolist())


class Opening(Rows):
    file = None

    def __getitem__(self, at):
        self.file = self.file or io.BufferedReader(io.BytesIO(bytes(range(8))))
        self.file.seek(at)
        return super().__getitem__(self.file.read(1)[0])


class Counting(Rows):
    def __getitem__(self, at):
        self.level += 0.1
        return super().__getitem__(at)

    def __call__(self):
        return self[0].sum().item()


class Drawing(Rows):
    def __init__(self):
        super().__init__()
        self.random = random.Random(1)

    def __getitem__(self, at):
        return super().__getitem__(at) + self.random.random()


class Hoarding(Rows):
    def __getitem__(self, at):
        self.last = torch.rand(100_000)
        return super().__getitem__(at)


class Caching(Cached):
    def __getitem__(self, at):
        return self.cache.setdefault(at, torch.full([100_000], at / 8)[:4])


VALIDATIONS = {"counts": Counting, "draws": Drawing, "caches": Caching, "hoards": Hoarding}
TURNS = []
MAKERS = {
    "turns": lambda model, _: TURNS[model.current_epoch % 2],
    "epoch": lambda model, _: Rows(model.current_epoch + next(model.parameters()).shape[0]),
    "step": lambda model, _: Rows(model.global_step),
    "length": lambda model, _: Rows(rows=range(4 + 2 * model.stage)),
    "module": lambda model, _: Rows(model.stage),
    "datamodule": lambda _, data: Rows(data.loss),
    "callback": lambda model, _: Rows(model.trainer.callbacks[0].steps),
    "metric": lambda model, _: Rows(model.trainer.callback_metrics.get("loss", 0)),
    "random": lambda *_: Rows(torch.rand(()), random.sample(range(99), 8)),
    "scores": lambda _, data: Rows(data.scores.sum()),
    "chosen": lambda _, data: data.chosen,
    "lasting": lambda _, data: Subset(data.rows, range(8)),
    "cached": lambda _, data: data.cached,
    **{it.__name__: it for it in (counted, assigned, shard, with_code, shuffled)},
}


def train(make, breaks_at=None, *, every=1, workers=0, variant="", more=(), **options):  # noqa: C901  a whole script
    import pytorch_lightning as lightning

    from rdzv.rescue.frameworks.lightning import rescue

    def loader(rows):
        from torchdata.stateful_dataloader import StatefulDataLoader

        kind = StatefulDataLoader if "stateful" in variant else DataLoader
        return kind(rows, 2, kind is DataLoader, num_workers=workers, persistent_workers="persistent" in variant)

    class Data(lightning.LightningDataModule):
        total, phase = 0.0, ""

        def setup(self, stage):
            self.loss, self.calls, self.scores, self.order = 0.0, 0, np.zeros(50_000), np.arange(50_000)
            self.history, self.helper, TURNS[:] = {"losses": []}, Counting(), (Counting(1), Counting(2))
            self.rows, self.chosen, self.cached, self.opening = Rows(), Rows(), Cached(), Opening()
            self.held_out = VALIDATIONS.get(variant, Rows)()

        def train_dataloader(self):
            return loader(make(self.trainer.lightning_module, self))

        def val_dataloader(self):
            if variant in VALIDATIONS:
                return loader(self.held_out)
            if "opened" in variant:
                return loader(self.opening)
            if "kept" in variant:
                self.for_validation = loader(with_code(SimpleNamespace(current_epoch=0), SimpleNamespace()))
                self.transforms = self.for_validation.dataset.transforms
                return self.for_validation
            return loader(Rows(self.loss + random.random(), range(4)))

        def state_dict(self):
            return {"calls": self.calls} if "declared" in variant else {}

        def load_state_dict(self, saved):
            vars(self).update(saved)

    class Counter(lightning.Callback):
        steps = 0

        def on_train_batch_end(self, trainer, _, outputs, *__):
            self.steps, data = self.steps + 1, trainer.datamodule
            data.loss = data.scores[self.steps] = outputs["loss"].item()
            data.rows.level += 0.1
            data.history["losses"].append(data.loss)
            data.phase += "."
            data.total += sum(data.history["losses"]) + data.scores.sum() + len(data.phase) + data.helper()

    class Model(lightning.LightningModule):
        stage, validated = 0, 0.0

        def training_step(self, batch):
            if self.global_step == breaks_at:
                raise Broken
            rows = batch[0] if type(batch) is list else batch
            self.log("loss", loss := (self.net(rows) - rows.cos()).square().mean())
            return loss

        def validation_step(self, batch):
            self.validated += batch.sum().item() + len(self.sizes)
            self.judge = self.judge or torch.nn.Tanh()
            self.sizes.append(len(batch))

        def on_train_epoch_end(self):
            self.stage += 1
            self.trainer.datamodule.chosen = Subset(Rows(self.net.bias.sum().item()), random.sample(range(8), 8))

        def configure_optimizers(self):
            steps = self.trainer.estimated_stepping_batches if "estimated" in variant else 10
            return torch.optim.SGD(self.parameters(), lr=1 / steps)

    for seed in (random.seed, np.random.seed, torch.manual_seed):
        seed(0)
    off = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False)
    options = {"max_epochs": 5, "limit_train_batches": 4, "limit_val_batches": 0, **off, **options}
    trainer = lightning.Trainer(
        default_root_dir="trained", reload_dataloaders_every_n_epochs=every, callbacks=[Counter(), *more], **options
    )
    (model := Model()).net, model.sizes, model.judge = torch.nn.Linear(4, 4), [], None
    try:
        rescue.fit(lightning.Trainer.fit, trainer, model, datamodule=Data())
    finally:
        end_loader_processes()
    return model.net.weight.tolist(), model.validated, trainer.datamodule.total


@pytest.fixture(autouse=True)
def _broken_is_of_a_peer(monkeypatch):
    monkeypatch.setattr("rdzv.rescue.worker.drivers.trainer.run.is_secondary", lambda error: isinstance(error, Broken))


@pytest.fixture
def resumes_exactly(job, monkeypatch, caplog):
    def check(kind, steps=(2, 6, 9, 12, 14), **named):
        with monkeypatch.context() as patch:
            patch.setattr(launcher_link, "is_open", lambda: False)
            wanted = train(MAKERS[kind], **named)
        for step in steps:
            job.fail(lambda at: train(MAKERS[kind], at, **named), step)
        found = train(MAKERS[kind], **named)
        others = [it for it in lines(caplog) if ".cache` (too many changes) is not carried" not in it]
        assert (others, caplog.text.count("resuming from"), found) == ([], len(steps), wanted)

    return check


@pytest.mark.slow
@pytest.mark.parametrize("kind", MAKERS)
def test_a_loader_is_made_from_the_state_of_its_moment(resumes_exactly, kind):
    resumes_exactly(kind)


@pytest.mark.parametrize("kind", ["epoch", slow("random"), slow("assigned")])
def test_a_loader_may_serve_several_epochs(resumes_exactly, kind):
    resumes_exactly(kind, every=2)


@pytest.mark.slow
@pytest.mark.parametrize("variant", ["declared", "estimated", "stateful", "stateful estimated declared"])
def test_no_call_counts_twice(resumes_exactly, variant):
    resumes_exactly("counted", variant=variant)


@pytest.mark.slow
@pytest.mark.parametrize(("every", "variant"), [(1, ""), (1, "persistent"), (2, ""), (2, "persistent")])
@pytest.mark.parametrize("kind", ["module", "lasting"])
def test_loader_processes_get_the_same_data(resumes_exactly, kind, every, variant):
    resumes_exactly(kind, (2, 10, 14), every=every, workers=2, variant=variant, limit_val_batches=2)


@pytest.mark.slow
@pytest.mark.parametrize(
    "options", [{}, {"every": 2}, {"val_check_interval": 2}, {"check_val_every_n_epoch": 2, "every": 3}], ids=str
)
def test_the_validation_gets_the_same_loaders(resumes_exactly, options):
    resumes_exactly("assigned", limit_val_batches=2, **options)


@pytest.mark.slow
@pytest.mark.parametrize(
    "make",
    [
        lambda model, _: Rows(model.net(torch.ones(4)).sum().item()),
        lambda model, _: Rows(model.net.bias.data.numpy()[0]),
        lambda *_: Rows(rows=list(os.urandom(8))),
    ],
)
def test_other_data_than_before_sends_the_job_back(job, make):
    job.fail(run := lambda at: train(make, at), 6)
    assert "the result of train_dataloader()" in job.steps_aside(run, None)


@pytest.mark.slow
def test_an_only_loader_keeps_its_epoch_and_its_datamodule_keeps_its_state(resumes_exactly):
    resumes_exactly("epoch", (6, 9), every=0)


@pytest.mark.slow
@pytest.mark.parametrize("checks", [0, 1])
def test_each_round_makes_the_data_that_a_datamodule_keeps_for_its_validation(resumes_exactly, checks):
    resumes_exactly("lasting", (2, 6, 14), every=0, variant="kept", limit_val_batches=2, num_sanity_val_steps=checks)


@pytest.mark.slow
@pytest.mark.parametrize("checks", [0, 1])
def test_the_data_set_of_a_validation_may_open_its_file(resumes_exactly, checks):
    resumes_exactly("epoch", (6,), every=0, variant="opened", limit_val_batches=2, num_sanity_val_steps=checks)


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"num_sanity_val_steps": 0, "check_val_every_n_epoch": 2}], ids=str)
@pytest.mark.parametrize("variant", ["counts", "draws", "caches"])
def test_the_data_set_of_a_validation_keeps_its_changes(resumes_exactly, variant, options):
    resumes_exactly("epoch", (2, 4, 9, 10, 17), every=0, variant=variant, limit_val_batches=2, **options)


@pytest.mark.slow
def test_a_larger_change_is_named(job, caplog):
    train(MAKERS["epoch"], every=0, variant="hoards", limit_val_batches=2)
    assert ["`val_dataset.last` (too many changes)" in it for it in lines(caplog)] == [True]


@pytest.mark.slow
def test_a_loader_that_the_script_replaces_by_itself_is_named(job, caplog):
    def make(model, _):
        model.trainer.reload_dataloaders_every_n_epochs = 1
        return Rows()

    train(make, every=0)
    assert ["cannot save this training: it gets a new loader" in it for it in lines(caplog)] == [True]


@pytest.mark.slow
def test_a_second_resume_has_the_sums_that_the_round_before_has_not_logged_yet(resumes_exactly):
    import pytorch_lightning as lightning

    class Rare(lightning.Callback):
        def on_train_batch_end(self, trainer, module, outputs, batch, index):
            if index in (0, 3):
                module.log("rare", float(index + 1), on_step=False, on_epoch=True)

        def on_train_epoch_end(self, trainer, module):
            trainer.datamodule.total += trainer.callback_metrics["rare"].item()

    resumes_exactly("epoch", (2, 3), more=[Rare()])
