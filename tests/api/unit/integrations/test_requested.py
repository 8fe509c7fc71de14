"""Unchanged trainers save on request. The ranks are forks, and each plays its launcher's part on its own page."""

from __future__ import annotations

import errno
import json
import multiprocessing
import os
from collections import Counter
from pathlib import Path

import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset

from rdzv.integrations import hooks, requested
from rdzv.node.launcher.watch.pages import Pages
from rdzv.page import mine
from rdzv.page.layout import NEWS, PATH, WITHDRAWN, Word
from tests.support.ports import free_port
from tests.support.slow import slow

pytestmark = pytest.mark.filterwarnings("ignore")

FORK = multiprocessing.get_context("fork")
KILLED = 9
SAMPLES, EPOCHS = 16, 3  # 8 steps of an epoch with one rank


class Stream(IterableDataset):
    def __init__(self, rows):
        self._rows = rows

    def __iter__(self):
        return iter(self._rows)


class Job:
    """Runs rounds. `asks` maps the steps at whose ends a save is due to "passing", "kept" or "withdrawn"."""

    def __init__(self, folder, train, **options):
        self.out, self._folder, self._train, self._options = folder / "out", folder, train, options
        self.out.mkdir(parents=True)
        self.steps = {}  # the samples of each step that counts
        self.news = []  # of rank 0 in the last round

    def run(self, size=1, asks=None, dies_at=None, before=None):
        """Run a round, and return the step after which it has begun."""
        self._asks, self._dies_at = asks or {}, dies_at
        pages, port = Pages(), free_port()
        paths = pages.open("round", size)
        Path(paths[0] + NEWS).touch()
        ranks = [FORK.Process(target=self._rank, args=(rank, size, port, paths[rank], before)) for rank in range(size)]
        for rank in ranks:
            rank.start()
        for rank in ranks:
            rank.join()
        self.exit_code = ranks[0].exitcode
        assert self.exit_code == (0 if dies_at is None else KILLED)
        self.news = [json.loads(line) for line in Path(paths[0] + NEWS).read_text().splitlines()]
        pages.close()
        seen = {}
        for log in self._folder.glob("seen.*"):
            for step, numbers in map(json.loads, log.read_text().splitlines()):
                seen[step] = seen.get(step, []) + numbers
            log.unlink()
        self.steps |= seen
        return min(seen)

    def _rank(self, rank, size, port, page, before):
        os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE=str(size), LOCAL_WORLD_SIZE=str(size))
        os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port), TORCHELASTIC_RUN_ID="job", GROUP_RANK="0")
        os.environ[PATH] = page
        requested.saves.send = self._send
        if before is not None:
            before()
        torch.manual_seed(0)
        torch.save(self._train(self, **self._options).detach(), self._folder / f"weight.{rank}")
        os._exit(0)

    def _send(self, page, kind, **fields):
        with open(page.path + NEWS, "a") as news:
            print(json.dumps(fields), file=news)

    def step(self, done, numbers):
        """Call this in the step after `done`."""
        if done == self._dies_at:
            os._exit(KILLED)
        with (self._folder / f"seen.{os.environ['RANK']}").open("a") as log:
            print(json.dumps([done, numbers.tolist()]), file=log)
        if kind := self._asks.get(done + 1):
            words = mine.open_page().words
            words[Word.REQUEST], words[Word.KEEPS_SAVE] = done + 1, kind == "kept"
            words[Word.SAVE_GATE_CALL] = words[Word.SAVE_AT] = words[Word.SAVE_CALL] + 1
            if kind == "withdrawn" and os.environ["RANK"] == "1":
                words[Word.SAVE_AT] = WITHDRAWN

    @property
    def weight(self):
        return torch.load(self._folder / "weight.0")

    @property
    def files(self):
        return sorted(os.listdir(self.out))

    @property
    def results(self):
        return [news["error"] or os.path.relpath(news["path"], self.out) for news in self.news if "call" in news]

    @property
    def obstacle(self):
        return [news["error"] for news in self.news if "call" not in news][-1]

    def has_trained_each_sample_in_each_epoch(self):
        return Counter(n for numbers in self.steps.values() for n in numbers) == dict.fromkeys(range(SAMPLES), EPOCHS)


def loss_of(model, labels):
    return (model.weight * torch.sin(labels[:, None] + torch.arange(3)) - 1).square().mean()


def with_transformers(job, *, is_stream=False, subclass=lambda kind: kind, **options):
    from transformers import Trainer, TrainingArguments
    from transformers.trainer_utils import get_last_checkpoint

    class Model(torch.nn.Linear):
        def forward(self, labels):
            if self.training:
                job.step(trainer.state.global_step, labels)
            return {"loss": loss_of(self, labels)}

    options = {"num_train_epochs": EPOCHS, "save_strategy": "epoch", "learning_rate": 0.1} | options
    arguments = TrainingArguments(
        str(job.out), per_device_train_batch_size=2, use_cpu=True, report_to=[], disable_tqdm=True, **options
    )
    rows = [{"labels": n} for n in range(SAMPLES)]
    data = Stream(rows) if is_stream else rows
    trainer = subclass(Trainer)(Model(3, 1, bias=False), arguments, train_dataset=data, eval_dataset=rows)
    hooks.train(Trainer.train, trainer, get_last_checkpoint(job.out))
    return trainer.model.weight


def with_lightning(job, *, is_stream=False, **options):
    from pytorch_lightning import LightningModule, Trainer
    from pytorch_lightning.callbacks import ModelCheckpoint

    class Model(LightningModule):
        def training_step(self, labels, _):
            job.step(self.global_step, labels)
            return loss_of(self, labels)

        def validation_step(self, labels, _):
            self.log("score", loss_of(self, labels))

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters(), lr=0.1)

    model, size, rows = Model(), int(os.environ["WORLD_SIZE"]), list(range(SAMPLES))
    model.weight = torch.nn.Parameter(torch.randn(1, 3))
    trainer = Trainer(
        strategy="ddp" if size > 1 else "auto", accelerator="cpu", devices=size, max_epochs=EPOCHS, logger=False,
        callbacks=[ModelCheckpoint(job.out, **options)], enable_progress_bar=False, num_sanity_val_steps=0,
    )  # fmt: skip
    loader = DataLoader(Stream(rows), batch_size=2) if is_stream else DataLoader(rows, batch_size=2, shuffle=True)
    found = job.out.glob("last.ckpt" if options.get("save_last") else "*.ckpt")
    newest = max(found, key=lambda path: torch.load(path)["global_step"], default=None)
    hooks.fit(Trainer.fit, trainer, model, loader, DataLoader(rows, batch_size=8), ckpt_path=newest)
    return model.weight


def plain(tmp_path, train, size=1, **options):
    job = Job(tmp_path / "plain", train, **options)
    job.run(size)
    return job


TRAININGS = {
    "transformers": (with_transformers, {"save_total_limit": 2}),
    "lightning with last.ckpt": (with_lightning, {"save_last": True, "monitor": "score", "save_top_k": -1}),
    "lightning by steps": (with_lightning, {}),
}


@pytest.mark.parametrize(
    ("name", "size"),
    [
        ("transformers", 2),
        ("lightning with last.ckpt", 2),
        ("lightning by steps", 1),
        slow("transformers", 1),
        slow("lightning with last.ckpt", 1),
        slow("lightning by steps", 2),
    ],
)
def test_a_resume_repeats_no_step_and_the_script_keeps_its_own_checkpoints(tmp_path, name, size):
    train, options = TRAININGS[name]
    job, steps = Job(tmp_path / "asked", train, **options), SAMPLES // 2 // size
    job.run(size, {1: "passing", steps: "passing", steps + 2: "passing"}, dies_at=steps + 3)
    assert len(job.results) == 3
    assert (job.out / job.results[-1]).exists()
    assert job.run(size) == steps + 2
    assert job.has_trained_each_sample_in_each_epoch()
    expected = plain(tmp_path, train, size, **options)
    assert job.files == expected.files
    if train is with_transformers or size > 1:  # else a resume of Lightning draws other orders for later epochs
        assert torch.equal(job.weight, expected.weight)


@pytest.mark.parametrize("name", TRAININGS)
def test_a_save_without_a_stop_changes_no_weight_and_a_printed_one_stays(tmp_path, name):
    train, options = TRAININGS[name]
    job, expected = Job(tmp_path / "asked", train, **options), plain(tmp_path, train, **options)
    job.run(1, {2: "kept", 3: "passing", 5: "passing", 11: "passing"})
    kept = job.out / job.results[0]
    assert torch.equal(job.weight, expected.weight)
    assert job.files == sorted([*expected.files, Path(job.results[0]).parts[0]])
    if train is with_transformers:
        assert json.loads((kept / "trainer_state.json").read_text())["global_step"] == 2
        assert torch.load(kept / "training_args.bin", weights_only=False).output_dir == str(job.out)
        assert (kept / "rdzv_kept").exists()
    else:
        assert torch.load(kept)["global_step"] == 2
        stored = {"batch", "job", "plan", "seed", "saved_after", "metrics", "should_stop", "is_passing"}
        assert set(torch.load(kept)["callbacks"]["RendezvousCallback"]) == stored


def test_lightning_saves_its_place_after_its_own_resume_from_the_last_batch_of_an_epoch(tmp_path):
    job = Job(tmp_path, with_lightning, save_last=True, every_n_train_steps=8)
    job.run(1, dies_at=9)
    assert job.run(1, {11: "passing"}, dies_at=12) == 8
    assert job.run() == 11
    assert job.has_trained_each_sample_in_each_epoch()


def die_before_the_rename():
    requested.publishing.flush = lambda _: os._exit(KILLED)


@pytest.mark.parametrize("name", TRAININGS)
def test_a_kill_during_the_save_leaves_the_last_checkpoint(tmp_path, name):
    train, options = TRAININGS[name]
    job = Job(tmp_path, train, **options)
    job.run(1, {11: "passing"}, dies_at=99, before=die_before_the_rename)
    assert job.run(1, {11: "passing"}, dies_at=12) == 8
    assert not [name for name in job.files if name.endswith(".tmp")]
    assert job.run() == 11


def fill_the_disk():
    stock = torch.save

    def save(value, target, *args, **named):
        if os.environ["RANK"] == "0" and list(Path(os.environ["OUT"]).glob(".*.tmp")):
            raise OSError(errno.ENOSPC, "No space left on device")
        stock(value, target, *args, **named)

    torch.save = save


@pytest.mark.parametrize("name", list(TRAININGS)[:2])
def test_a_save_that_fails_or_is_withdrawn_on_one_rank_leaves_the_training_alone(tmp_path, monkeypatch, name):
    train, options = TRAININGS[name]
    job, expected = Job(tmp_path / "asked", train, **options), plain(tmp_path, train, 2, **options)
    monkeypatch.setenv("OUT", str(job.out))
    job.run(2, {2: "passing", 6: "withdrawn"}, before=fill_the_disk)
    assert job.results == ["OSError: [Errno 28] No space left on device", "a rank has not taken part"]
    assert job.files == expected.files
    assert torch.equal(job.weight, expected.weight)


def test_an_existing_folder_is_not_replaced_and_ours_is_never_the_best_one(tmp_path):
    options = {"eval_strategy": "steps", "eval_steps": 4, "metric_for_best_model": "loss"}
    job = Job(tmp_path, with_transformers, **options)
    (job.out / "checkpoint-2").write_text("the user's")
    job.run(1, {2: "kept", 4: "passing"}, dies_at=7)
    assert job.results == ["checkpoint-3", "checkpoint-5"]
    assert (job.out / "checkpoint-2").read_text() == "the user's"


def test_a_checkpoint_that_the_user_has_moved_is_not_removed(tmp_path):
    first, second = Job(tmp_path / "first", with_transformers), Job(tmp_path / "second", with_transformers)
    first.run(1, {2: "passing"}, dies_at=3)
    assert (first.out / "checkpoint-2/rdzv_requested").read_text() == str(first.out.resolve() / "checkpoint-2")
    (first.out / "checkpoint-2").rename(second.out / "checkpoint-2")
    second.run(1, {4: "passing", 5: "passing"}, dies_at=6)
    assert second.files == ["checkpoint-2", "checkpoint-5"]


def test_the_files_of_a_subclass_are_in_the_checkpoint(tmp_path):
    def subclass(kind):
        class Own(kind):
            def _save_checkpoint(self, model, trial):
                super()._save_checkpoint(model, trial)
                name = f"checkpoint-{self.state.global_step}"
                Path(self.args.output_dir, name, "by_argument").touch()
                (job.out / name).mkdir(exist_ok=True)
                (job.out / name / "by_path").touch()

        return Own

    job = Job(tmp_path, with_transformers, subclass=subclass)
    job.run(1, {2: "passing"}, dies_at=3)
    assert {"by_argument", "by_path", "optimizer.pt"} <= set(os.listdir(job.out / "checkpoint-2"))


def test_no_save_after_the_last_batch_of_a_stream(tmp_path):
    """Transformers 4 would end a resume from there as a success."""
    job = Job(tmp_path, with_transformers, is_stream=True, max_steps=12, save_strategy="steps")
    job.run(1, {7: "passing", 8: "passing"}, dies_at=9)
    assert job.results == ["checkpoint-7"]


def test_a_resume_finishes_the_order_of_its_epoch_with_an_older_accelerate(tmp_path, monkeypatch):
    from transformers import trainer

    def skip_first_batches(loader, count, stock=trainer.skip_first_batches):
        rest = stock(loader, count)
        rest.iteration = 0
        return rest

    def subclass(kind):
        class Old(kind):
            def get_resumed_dataloader(self, loader, count):
                loader.set_epoch(int(self.state.epoch))  # before the skip, and not after it
                rest = super().get_resumed_dataloader(loader, count)
                rest.set_epoch = lambda _, stock=rest.set_epoch: stock(rest.iteration)
                return rest

        return Old

    monkeypatch.setattr(trainer, "skip_first_batches", skip_first_batches)
    job = Job(tmp_path, with_transformers, subclass=subclass)
    job.run(1, {11: "passing"}, dies_at=12)
    assert job.run() == 11
    assert job.has_trained_each_sample_in_each_epoch()


def test_no_save_within_a_generation(tmp_path):
    def subclass(kind):
        class Generating(kind):
            _step = property(lambda self: self.state.global_step)

            def __init__(self, *args, **named):
                super().__init__(*args, **named)
                self.args.steps_per_generation = 3

        return Generating

    job = Job(tmp_path, with_transformers, subclass=subclass)
    job.run(1, {4: "passing"}, dies_at=7)
    assert job.results == ["checkpoint-6"]


@pytest.mark.parametrize(
    ("train", "options", "why"),
    [
        (with_transformers, {"save_strategy": "no"}, "save_strategy=no"),
        (with_transformers, {"save_only_model": True}, "save_only_model"),
        (with_transformers, {"ignore_data_skip": True}, "ignore_data_skip"),
        (with_transformers, {"accelerator_config": {"use_seedable_sampler": False}}, "another order"),
        (with_transformers, {"is_stream": True, "max_steps": 12}, "its stream has ended once"),
        (with_lightning, {"save_last": True, "is_stream": True}, "would begin the epoch again"),
        (with_lightning, {"save_last": True, "save_weights_only": True}, "no full ModelCheckpoint"),
        (with_lightning, {"monitor": "score"}, "no full ModelCheckpoint"),
        (with_lightning, {"filename": "model"}, "no full ModelCheckpoint"),
    ],
)
def test_no_save_that_would_not_resume_exactly_or_would_not_be_found(tmp_path, train, options, why):
    job = Job(tmp_path, train, **options)
    job.run(1, {10: "passing"}, dies_at=11)
    assert why in job.obstacle
    assert not job.results
