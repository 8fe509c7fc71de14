"""Trainings that are drained and resumed at other sizes: TRAINER DIRECTORY FIRST_SEED SEEDS.

Each weight counts how often its sample was trained. The ranks are forks, which import nothing.
"""

import contextlib
import importlib
import json
import math
import multiprocessing
import os
import random
import sys
from dataclasses import dataclass
from pathlib import Path

import torch

import rdzv
from rdzv.integrations.global_batch import WorldSizeError
from rdzv.node.launcher.watch.pages import WorkerPage
from rdzv.page.layout import PATH, Word
from tests.support.ports import free_port

FORK = multiprocessing.get_context("fork")
REFUSED = 7


@dataclass
class Case:
    sizes: list[int]  # of the rounds
    batch: int
    accumulation: int
    samples: int
    epochs: int
    drop_last: bool
    shuffles: bool
    has_max_steps: bool
    loaders: int

    @classmethod
    def of(cls, seed):
        chance = random.Random(seed)
        first, batch, accumulation = chance.choice([1, 1, 2, 3]), chance.choice([2, 3, 4]), chance.choice([1, 1, 2, 3])
        step = first * batch * accumulation
        sizes = [first, *chance.sample([it for it in (1, 2, 3, 4) if it != first], 2), chance.choice([1, first])]
        samples = step * chance.randint(3, 5) + chance.choice([0, 0, chance.randrange(step)])
        flags = [chance.random() < share for share in (0.3, 0.7, 0.3, 0.2)]
        return cls(sizes, batch, accumulation, samples, 3, *flags[:3], int(flags[3]))

    @property
    def global_batch(self):
        return self.sizes[0] * self.batch * self.accumulation


def counting_loss(counts, indexes, case):
    """A mean, as scripts have it, which adds 1 to the count of each sample of a whole step."""
    return -counts[indexes].mean() * case.global_batch


def with_transformers():
    from transformers import Trainer, TrainingArguments

    from rdzv.integrations.transformers import RendezvousCallback

    def train(case, folder, workers):
        class Model(torch.nn.Module):
            def __init__(self):
                super().__init__()
                self.counts = torch.nn.Parameter(torch.zeros(case.samples))
                self.seen = torch.nn.Parameter(torch.zeros(case.samples))

            def forward(self, x):
                visits = self.seen[x].sum() * workers * trainer.current_gradient_accumulation_steps
                return {"loss": counting_loss(self.counts, x, case) - visits}

        arguments = TrainingArguments(
            str(folder), per_device_train_batch_size=case.batch, gradient_accumulation_steps=case.accumulation,
            num_train_epochs=case.epochs, max_steps=steps_of(case, "transformers") if case.has_max_steps else -1,
            dataloader_drop_last=case.drop_last, dataloader_num_workers=case.loaders, dataloader_pin_memory=False,
            train_sampling_strategy="random" if case.shuffles else "sequential", optim="sgd", learning_rate=1.0,
            lr_scheduler_type="constant", max_grad_norm=0, use_cpu=True, report_to=[], disable_tqdm=True,
        )  # fmt: skip
        trainer = Trainer(Model(), arguments, train_dataset=[{"x": it} for it in range(case.samples)])
        trainer.add_callback(RendezvousCallback())
        trainer.train(resume_from_checkpoint=rdzv.latest_checkpoint(folder))
        assert (arguments.per_device_train_batch_size, arguments.gradient_accumulation_steps) == (
            case.batch,
            case.accumulation,
        )
        return trainer.model, trainer.state.global_step, trainer.state.max_steps

    return train


def with_lightning():
    from pytorch_lightning import LightningModule, Trainer

    from rdzv.integrations.lightning import RendezvousCallback

    def train(case, folder, workers):
        class Model(LightningModule):
            def __init__(self):
                super().__init__()
                self.counts = torch.nn.Parameter(torch.zeros(case.samples))
                self.seen = torch.nn.Parameter(torch.zeros(case.samples))

            def training_step(self, x, _):
                visits = self.seen[x].sum() * workers * self.trainer.accumulate_grad_batches
                return counting_loss(self.counts, x, case) - visits

            def configure_optimizers(self):
                self.schedule = self.trainer.estimated_stepping_batches
                return torch.optim.SGD(self.parameters(), lr=1.0)

        loader = torch.utils.data.DataLoader(
            range(case.samples), case.batch, shuffle=case.shuffles, drop_last=case.drop_last,
            num_workers=case.loaders, persistent_workers=bool(case.loaders),
        )  # fmt: skip
        trainer = Trainer(
            accelerator="cpu", devices=workers, accumulate_grad_batches=case.accumulation, max_epochs=case.epochs,
            max_steps=steps_of(case, "lightning") if case.has_max_steps else -1, logger=False,
            enable_checkpointing=False, enable_progress_bar=False, enable_model_summary=False,
            callbacks=[RendezvousCallback(f"{folder}/stop.ckpt")],
        )  # fmt: skip
        trainer.fit(model := Model(), loader, ckpt_path=rdzv.latest_checkpoint(folder))
        return model, trainer.global_step, model.schedule

    return train


def steps_of(case, trainer):
    """Return the steps of a training that keeps its first size."""
    share = case.samples / case.sizes[0]
    if not case.drop_last:
        return case.epochs * math.ceil(case.samples / case.global_batch)
    batches = (math.ceil(share) if trainer == "lightning" else share) // case.batch
    return case.epochs * math.ceil(batches / case.accumulation)


def run_rank(train, case, folder, rank, workers, port, calls):
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE=str(workers), LOCAL_WORLD_SIZE=str(workers))
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port), TORCHELASTIC_RUN_ID="counts", GROUP_RANK="0")
    page = WorkerPage(os.environ.setdefault(PATH, f"{folder}/.page-{port}-{rank}"))
    page.words[Word.GATE] = page.words[Word.STOP_AT] = calls
    try:
        model, step, schedule = train(case, folder, workers)
    except WorldSizeError:
        assert (page.words[Word.DIVISOR_OF], page.words[Word.REFUSES_SIZE]) == (case.global_batch, 1)
        os._exit(REFUSED)
    if rank == 0:
        result = {"counts": model.counts.tolist(), "seen": model.seen.tolist(), "step": step, "schedule": schedule}
        (folder / "result.json").write_text(json.dumps(result))


def run_round(train, case, folder, workers, calls):
    port = free_port()
    ranks = [
        FORK.Process(target=run_rank, args=(train, case, folder, rank, workers, port, calls)) for rank in range(workers)
    ]
    for rank in ranks:
        rank.start()
    for rank in ranks:
        rank.join()
    codes = {rank.exitcode for rank in ranks}
    refuses = {bool(case.global_batch % workers)} | ({True} if case.drop_last and workers != case.sizes[0] else set())
    assert codes in [{REFUSED if it else 0} for it in refuses], (case, workers, codes)


def check(case, trainer, result):
    steps, seen = steps_of(case, trainer), [round(it) for it in result["seen"]]
    assert result["step"] == result["schedule"] == steps, (case, result)
    if case.samples % case.global_batch == 0:
        assert seen == [case.epochs] * case.samples, (case, seen)
        assert all(abs(it - case.epochs) < 1e-3 for it in result["counts"]), (case, result)
    else:  # the last step of each epoch is filled up or cut, as at any size
        assert case.drop_last or min(seen) >= case.epochs, (case, seen)
        assert (steps - case.epochs) * case.global_batch < sum(seen) <= steps * case.global_batch, (case, seen)


def main():
    trainer, directory, first, seeds = sys.argv[1:]
    train = globals()[f"with_{trainer}"]()
    for name in ("torch._dynamo", "deepspeed"):  # each rank would import these
        with contextlib.suppress(ImportError):
            importlib.import_module(name)
    for seed in range(int(first), int(first) + int(seeds)):
        case, chance, folder = Case.of(seed), random.Random(seed), Path(directory, str(seed))
        folder.mkdir()
        for workers in case.sizes[:-1]:
            run_round(train, case, folder, workers, calls=chance.randint(1, 5))
        while not (folder / "result.json").exists():
            run_round(train, case, folder, case.sizes[-1], calls=0)
            case.sizes[-1] = case.sizes[0]
        check(case, trainer, json.loads((folder / "result.json").read_text()))
        print(f"seed {seed} is right: {case}", flush=True)


if __name__ == "__main__":
    main()
