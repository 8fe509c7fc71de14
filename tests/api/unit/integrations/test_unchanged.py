"""Unchanged trainers under the launcher's hooks, round after round. The ranks are forks, which import nothing."""

from __future__ import annotations

import importlib
import itertools
import json
import logging
import multiprocessing
import os
import pickle
from functools import partial
from multiprocessing.reduction import ForkingPickler

import pytest
import torch

from rdzv.api.checkpoints import observer, record
from rdzv.integrations import hooks
from rdzv.node.launcher.watch.pages import Pages
from rdzv.page.layout import PATH, Word
from tests.support.ports import free_port

pytestmark = pytest.mark.filterwarnings("ignore")

FORK = multiprocessing.get_context("fork")
KILLED = 9
REFUSED = "refused"
SAMPLES = 32
AFTER_EPOCH = -1


def loss_of(model, x, step, dies_at):
    if step == dies_at:
        os._exit(KILLED)
    return (torch.nn.functional.linear(x, model.weight) - x.sum(1, keepdim=True)).square().mean()


def assert_hidden(ours):
    assert b"rdzv." not in bytes(ForkingPickler.dumps(ours)), "a loader's new process may lack our package"


def with_transformers(folder, is_elastic, dies_at, callbacks=(), **more):
    from transformers import Trainer, TrainingArguments
    from transformers.trainer_utils import get_last_checkpoint

    class Model(torch.nn.Linear):
        def forward(self, x):
            ours = [vars(part).values() for part in (trainer, trainer.callback_handler)]
            calls = [value.func for values in ours for value in values if isinstance(value, partial)]
            assert_hidden([call for call in calls if call.__module__.startswith("rdzv.")])
            return {"loss": loss_of(self, x, trainer.state.global_step, dies_at)}

    options = {"num_train_epochs": 2, "per_device_train_batch_size": 2, "gradient_accumulation_steps": 2}
    options |= {name: value(int(os.environ["WORLD_SIZE"])) for name, value in more.items()}
    arguments = TrainingArguments(
        str(folder), save_steps=1, learning_rate=0.1, use_cpu=True, report_to=[], disable_tqdm=True, **options
    )
    rows = [{"x": x} for x in torch.randn(SAMPLES, 3)]
    trainer = Trainer(Model(3, 1, bias=False), arguments, train_dataset=rows, callbacks=list(callbacks))
    (hooks.train_elastic if is_elastic else hooks.train)(Trainer.train, trainer, get_last_checkpoint(folder))
    return trainer.model.weight


def with_lightning(
    folder, is_elastic, dies_at, length=lambda _: 16, devices=lambda size: size, every=1, frequency=1, **more
):
    from pytorch_lightning import LightningModule, Trainer
    from pytorch_lightning.callbacks import ModelCheckpoint

    class Model(LightningModule):
        def training_step(self, x, _):
            added = [callback for callback in self.trainer.callbacks if callback not in own]
            assert_hidden((added, vars(self.trainer.fit_loop.epoch_loop).get("on_run_start")))
            return loss_of(self, x, self.global_step, dies_at)

        def configure_optimizers(self):
            optimizer, steps = torch.optim.Adam(self.parameters(), lr=0.1), length(size)
            scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / steps)
            return [optimizer], [{"scheduler": scheduler, "interval": "step", "frequency": frequency}]

    model, size, last = Model(), int(os.environ["WORLD_SIZE"]), folder / "last.ckpt"
    model.weight = torch.nn.Parameter(torch.randn(1, 3))
    trainer = Trainer(
        strategy="ddp", accelerator="cpu", devices=devices(size), accumulate_grad_batches=2, logger=False,
        callbacks=[ModelCheckpoint(folder, every_n_train_steps=every, save_last=True)], enable_progress_bar=False,
        enable_model_summary=False, **more or {"max_epochs": 2},
    )  # fmt: skip
    own = list(trainer.callbacks)
    loader = torch.utils.data.DataLoader(torch.randn(SAMPLES, 3), batch_size=2, shuffle=True)
    fit = hooks.fit_elastic if is_elastic else hooks.fit
    fit(Trainer.fit, trainer, model, loader, ckpt_path=last if last.exists() else None)
    assert trainer.callbacks == own
    return model.weight


def with_accelerate(_folder, is_elastic, _dies_at, saves_at, **options):
    from accelerate import Accelerator, DataLoaderConfiguration

    accelerator = Accelerator(cpu=True, dataloader_config=DataLoaderConfiguration(**options))
    loader = torch.utils.data.DataLoader(range(8), batch_size=2)
    loader = (hooks.prepare_elastic if is_elastic else hooks.prepare)(Accelerator.prepare, accelerator, loader)
    for step in itertools.chain((step for step, _ in enumerate(loader)), [AFTER_EPOCH]):
        for listener in observer.before_saves.values() if step == saves_at else ():
            listener()
    return torch.zeros(1)


def with_saved_states(folder, is_elastic, dies_at, batch=2, saves_epoch=False, tries_first=None):
    """A loop on Accelerate that saves each step in one folder, and resumes from it."""
    from accelerate import Accelerator, checkpointing
    from safetensors import SafetensorError

    module, suffix = importlib.import_module("accelerate.accelerator"), "_elastic" * is_elastic
    for verb in ("save", "load"):
        hook, name = getattr(hooks, f"{verb}_state{suffix}"), f"{verb}_accelerator_state"
        setattr(module, name, partial(hook, getattr(checkpointing, name)))
    accelerator, loader = Accelerator(cpu=True), torch.utils.data.DataLoader(range(8), batch_size=batch)
    _, loader = getattr(hooks, f"prepare{suffix}")(Accelerator.prepare, accelerator, torch.nn.Linear(1, 1), loader)
    if tries_first:
        with pytest.raises(SafetensorError):
            accelerator.load_state(str(folder / tries_first))
    if (folder / "last").exists():
        accelerator.load_state(str(folder / "last"))
    for step, _ in enumerate(loader):
        if step == dies_at:
            os._exit(KILLED)
        for listener in observer.before_saves.values():
            listener()
        accelerator.save_state(str(folder / "last"))
    if saves_epoch:
        accelerator.save_state(str(folder / "last"))
    return torch.zeros(1)


class Job:
    """The pages of one node, as its launcher keeps them."""

    def __init__(self, folder, train):
        self.folder, self._train, self.pages, self.uid, self.lines = folder, train, Pages(), "ours", ""
        folder.mkdir()

    def run(self, size, *, is_elastic=True, dies_at=None, **more):
        """Run a round, and return the exit code of rank 0, or REFUSED."""
        paths, port = self.pages.open(os.urandom(4).hex(), size), free_port()
        for page in self.pages.of_workers.values():
            page.words[Word.ELASTIC_NODES] = 4 * is_elastic
        train = partial(self._train, self.folder, is_elastic, dies_at, **more)
        ranks = [FORK.Process(target=self._rank, args=(train, rank, size, port, paths[rank])) for rank in range(size)]
        for rank in ranks:
            rank.start()
        for rank in ranks:
            rank.join()
        self.lines = self.folder.with_suffix(".0").read_text()
        return REFUSED if ranks[0].exitcode == 1 and self.pages.any_has(Word.REFUSES_SIZE) else ranks[0].exitcode

    def requeue(self):
        self.pages.close()
        self.pages, self.uid = Pages(), "requeued"

    def _rank(self, train, rank, size, port, page):
        os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE=str(size), LOCAL_WORLD_SIZE="1")
        os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port), TORCHELASTIC_RUN_ID="job", GROUP_RANK="0")
        os.environ.update({PATH: page, "RENDEZVOUSD_JOB_UID": self.uid})
        self.folder.with_suffix(f".{rank}").write_text("")
        logging.getLogger("rdzv").addHandler(handler := logging.FileHandler(self.folder.with_suffix(f".{rank}")))
        os.dup2(handler.stream.fileno(), 2)
        torch.manual_seed(0)
        try:
            weight = train()
        except BaseException:  # a refusal must not get here
            logging.getLogger("rdzv").exception("the script has got an exception")
            os._exit(2)
        if rank == 0:
            self.folder.with_suffix(".weight").write_bytes(pickle.dumps(weight.tolist()))
        os._exit(0)

    @property
    def weight(self):
        return torch.tensor(pickle.loads(self.folder.with_suffix(".weight").read_bytes()))


@pytest.fixture
def job_of(tmp_path):
    for name in ("torch._dynamo", "transformers.trainer", "pytorch_lightning"):  # each rank would import these
        importlib.import_module(name)
    jobs = []

    def make(train):
        jobs.append(Job(tmp_path / f"job{len(jobs)}", train))
        return jobs[-1]

    yield make
    for job in jobs:
        job.pages.close()


def has_record(job):
    if (last := job.folder / "last.ckpt").exists():
        return "RendezvousCallback" in torch.load(last)["callbacks"]
    state = json.loads(max(job.folder.glob("*/trainer_state.json"), key=os.path.getmtime).read_text())
    return "rdzv" in state["stateful_callbacks"]


@pytest.mark.parametrize("train", [with_transformers, with_lightning])
def test_a_job_that_is_scaled_and_requeued_ends_with_the_weights_of_a_constant_size(job_of, train):
    steady, job = job_of(train), job_of(train)
    assert steady.run(1, is_elastic=False) == 0
    assert (has_record(steady), steady.pages.world_sizes(), "rdzv" in steady.lines) == (False, None, False)
    assert not steady.pages.of_workers[0].reports, "the rules for hangs would change"
    assert job.run(1, is_elastic=False, dies_at=3) == KILLED
    assert job.run(2, dies_at=10) == KILLED
    assert (has_record(job), job.pages.world_sizes()) == (True, (1, 4, False))
    assert job.run(3) == REFUSED
    assert job.pages.world_sizes() == (1, 4, True)
    job.uid = "requeued"
    assert job.run(1) == 0
    assert "4 samples, which it can keep on 1, 2 or 4 nodes" in job.lines
    torch.testing.assert_close(job.weight, steady.weight, rtol=0, atol=1e-5)


@pytest.mark.parametrize(
    ("deaths", "more"),
    [
        pytest.param((4, 5), {"every": 3}, id="the resume saves its step again, one batch later"),
        pytest.param((9, 13), {"every": 4}, id="from the last batch of an epoch, and then from the next epoch"),
        pytest.param((9,), {"every": None, "max_steps": 16}, id="from the end of an epoch, with max_steps"),
    ],
)
def test_lightning_keeps_its_training_where_its_own_resume_does_not(job_of, deaths, more):
    steady, job = job_of(with_lightning), job_of(with_lightning)
    assert steady.run(1, is_elastic=False, **more) == 0
    for step in deaths:
        assert job.run(1, dies_at=step, **more) == KILLED
    assert job.run(1, **more) == 0
    torch.testing.assert_close(job.weight, steady.weight, rtol=0, atol=1e-5)


@pytest.mark.parametrize("train", [with_transformers, with_lightning])
def test_the_first_checkpoint_fixes_the_batch_and_a_fixed_job_keeps_its_own(job_of, train):
    job = job_of(train)
    assert job.run(1, dies_at=0) == KILLED
    assert (job.pages.any_has(Word.BEGINS_AGAIN), job.pages.world_sizes()) == (True, None)
    assert job.run(2, dies_at=2) == KILLED
    assert (job.pages.any_has(Word.BEGINS_AGAIN), job.pages.world_sizes()) == (False, (1, 8, False))
    job.uid = "new"
    assert job.run(1, is_elastic=False, dies_at=3) == KILLED
    assert "changes its global batch from 8 to 4 samples" in job.lines
    assert job.pages.world_sizes() is None


@pytest.mark.parametrize(
    ("train", "more", "why"),
    [
        (with_transformers, {"max_steps": lambda size: 8 // size}, "number of steps follows the world size"),
        (with_lightning, {"length": lambda size: 32 // size}, "schedule follows the world size"),
        (with_lightning, {"frequency": 2}, "schedule follows the world size"),
        (with_lightning, {"devices": lambda _: 1}, "num_nodes=1"),
    ],
)
def test_a_size_that_would_change_the_training_is_refused_before_its_first_update(job_of, train, more, why):
    job = job_of(train)
    assert job.run(1, dies_at=2, **more) == KILLED
    assert job.run(2, dies_at=2, **more) == REFUSED
    assert job.pages.world_sizes() == (1, 1, True)
    assert why in job.lines
    assert "same_training=0" in job.lines


@pytest.mark.parametrize(("train", "folder"), [(with_transformers, "transformers"), (with_lightning, "lightning")])
def test_an_error_in_our_set_up_leaves_the_stock_trainer(job_of, monkeypatch, train, folder):
    job = job_of(train)
    monkeypatch.setattr(f"rdzv.integrations.{folder}.default.with_norms", lambda *_: 1 / 0)
    assert job.run(1) == 0
    assert job.pages.world_sizes() is None


@pytest.mark.parametrize(
    ("saves_at", "split_batches", "holds"),
    [(1, False, True), (3, False, True), (AFTER_EPOCH, False, False), (1, True, False)],
)
def test_a_loop_on_accelerate_keeps_its_size_after_a_save_within_an_epoch(job_of, saves_at, split_batches, holds):
    job, more = job_of(with_accelerate), {"saves_at": saves_at, "split_batches": split_batches}
    assert job.run(1, **more) == 0
    assert job.pages.world_sizes() == ((1, 1, False) if holds else None)
    assert job.run(2, **more) == (REFUSED if holds else 0)


def test_a_requeued_loop_on_accelerate_keeps_the_size_of_its_checkpoint(job_of):
    job = job_of(with_saved_states)
    assert job.run(1, dies_at=1) == KILLED
    job.requeue()
    assert job.run(2) == REFUSED
    assert job.pages.world_sizes() == (1, 1, True)
    assert job.run(1, dies_at=0) == KILLED
    assert job.pages.world_sizes() == (1, 1, False)
    assert job.run(2, dies_at=0, batch=1) == KILLED, "its user has kept the global batch"
    assert (job.pages.world_sizes(), "rdzv" in job.lines) == (None, False)
    assert job.run(2, is_elastic=False, dies_at=0) == KILLED
    assert "changes its global batch from 2 to 4 samples" in job.lines


@pytest.mark.parametrize(
    "spoil",
    [
        lambda path: path.write_text(""),
        lambda path: path.write_text("[]"),
        lambda path: path.write_text(path.read_text().replace('"version": 1', '"version": 2')),
        lambda path: (path.unlink(), path.symlink_to(path.name)),
    ],
    ids=["empty", "other content", "later release", "read error"],
)
def test_a_record_that_cannot_be_read_ends_only_a_loop_whose_size_may_have_changed(job_of, spoil):
    job = job_of(with_saved_states)
    assert job.run(1, dies_at=1) == KILLED
    spoil(path := job.folder / "last" / "rdzv_size.json")
    assert job.run(1, dies_at=0) == KILLED, "this node knows the size of its job"
    job.requeue()
    assert job.run(2) == 1
    assert (str(path) in job.lines, job.pages.world_sizes()) == (True, None)
    assert "workers that saved this checkpoint" in job.lines  # a reused folder also has files of earlier ranks
    assert job.run(1, is_elastic=False) == 0


def test_a_requeued_loop_may_pass_over_a_torn_checkpoint_whose_record_is_torn_too(job_of):
    job = job_of(with_saved_states)
    assert job.run(1, dies_at=1) == KILLED
    (job.folder / "torn").mkdir()
    for path in (job.folder / "last").iterdir():
        (job.folder / "torn" / path.name).touch()
    job.requeue()
    assert job.run(1, tries_first="torn") == 0


def test_a_requeued_loop_on_accelerate_keeps_its_size_after_a_save_in_the_last_step_of_an_epoch(job_of):
    job = job_of(with_saved_states)
    assert job.run(1) == 0
    job.requeue()
    assert job.run(2) == REFUSED


@pytest.mark.parametrize(
    "last", [{"saves_epoch": True}, {"is_elastic": False, "dies_at": 1}], ids=["after an epoch", "fixed size"]
)
def test_another_save_into_the_same_folder_ends_that_record(job_of, last):
    job = job_of(with_saved_states)
    assert job.run(1, dies_at=1) == KILLED
    assert job.run(1, **last) == (KILLED if "dies_at" in last else 0)
    job.requeue()
    assert job.run(2) == 0


@pytest.mark.parametrize(
    ("dies_at", "size", "change"),
    [
        (11, 2, "its epochs had 16 batches, and now have 8"),
        (3, 2, "its world size was 1, and is now 2"),
        (11, 1, ""),
        (3, 1, ""),
        (8, 2, ""),  # at the end of an epoch
    ],
)
def test_a_fixed_job_names_another_batch_than_that_of_a_stock_checkpoint_of_lightning(job_of, dies_at, size, change):
    job = job_of(with_lightning)
    assert job.run(1, is_elastic=False, dies_at=dies_at) == KILLED
    entry = record.Entry("last.ckpt", record.written_ns(job.folder / "last.ckpt"), dies_at, 1, is_torn=False)
    record.add(job.folder, record.Job(job.uid, "job", "", (), [entry]))
    job.requeue()
    assert job.run(size, is_elastic=False) == 0
    assert (f"{change}. Lightning keeps its count" in job.lines, "rdzv" in job.lines) == (bool(change), bool(change))


def test_a_trial_of_a_search_has_its_own_batch_also_with_the_callback(tmp_path):
    from transformers import Trainer, TrainingArguments

    from rdzv.integrations.transformers import RendezvousCallback, train_with_callback

    arguments = TrainingArguments(str(tmp_path), use_cpu=True, report_to=[])
    trainer = Trainer(model_init=lambda: torch.nn.Linear(1, 1), args=arguments, callbacks=[RendezvousCallback()])
    trainer.model = None  # as in `hyperparameter_search`
    assert train_with_callback(lambda _, __, trial: trial, trainer, trial={"seed": 1}) == {"seed": 1}
