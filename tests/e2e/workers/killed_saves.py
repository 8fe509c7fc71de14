"""Kills two ranks at random moments of their saves, and resumes them: FRAMEWORK DIRECTORY KILLS SEED.

After step N each weight is N, so a rank can check what it has loaded. The ranks are forks, which import nothing.
"""

import contextlib
import itertools
import logging.handlers
import multiprocessing
import os
import random
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

import rdzv
from tests.ports import free_port

FORK = multiprocessing.get_context("fork")
SIZE = 500_000
saved = FORK.RawArray("q", 2)  # by rank: the last step whose save has returned
resumed = FORK.RawArray("q", 2)


def resume(step, weights):
    assert (weights == step).all(), f"step {step} has the weights {weights.unique()}"
    resumed[int(os.environ["RANK"])] = step


def with_dcp():
    import torch.distributed.checkpoint as dcp

    def train(rank, directory):
        dist.init_process_group("gloo")
        weights, step = torch.zeros(SIZE), torch.tensor(0)
        state = {f"shard {rank}": weights, "step": step}
        if path := rdzv.latest_checkpoint(directory):
            dcp.load(state, checkpoint_id=path)
        resume(int(step), weights)
        while True:
            weights += 1
            step += 1
            dcp.save(state, checkpoint_id=directory / f"step-{step}")
            saved[rank] = int(step)

    return train


def with_transformers():
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Model(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.weights = torch.nn.Parameter(torch.zeros(SIZE))

        def forward(self, x):
            return {"loss": -self.weights.sum()}

    class Report(TrainerCallback):
        def on_train_begin(self, args, state, control, model, **_):
            resume(state.global_step, model.weights)

        def on_save(self, args, state, control, **_):
            saved[args.process_index] = state.global_step

    def train(rank, directory):
        arguments = TrainingArguments(
            str(directory), max_steps=10**6, save_steps=1, save_total_limit=2, optim="sgd", learning_rate=1.0,
            lr_scheduler_type="constant", max_grad_norm=0, use_cpu=True, report_to=[], disable_tqdm=True,
        )  # fmt: skip
        trainer = Trainer(Model(), arguments, train_dataset=[{"x": 0.0}] * 64, callbacks=[Report()])
        trainer.train(resume_from_checkpoint=rdzv.latest_checkpoint(directory))

    return train


def with_lightning():
    from pytorch_lightning import LightningModule, Trainer
    from pytorch_lightning.callbacks import ModelCheckpoint

    class Model(LightningModule):
        def __init__(self):
            super().__init__()
            self.weights = torch.nn.Parameter(torch.zeros(4 * SIZE))

        def on_train_start(self):
            resume(self.global_step, self.weights)

        def training_step(self, *_):
            saved[self.global_rank] = self.global_step
            return -self.weights.sum()

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=1.0)

    def train(rank, directory):
        trainer = Trainer(
            accelerator="cpu", devices=2, max_epochs=-1, logger=False, enable_progress_bar=False,
            enable_model_summary=False, callbacks=[ModelCheckpoint(directory, every_n_train_steps=1, save_last=True)],
        )  # fmt: skip
        trainer.fit(Model(), torch.utils.data.DataLoader(range(10**4)), ckpt_path=rdzv.latest_checkpoint(directory))

    return train


def run_rank(train, rank, directory, port):
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE="2", LOCAL_WORLD_SIZE="2", GROUP_RANK="0")
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port), TORCHELASTIC_RUN_ID="saves")
    train(rank, directory)


def kill_during_a_save(train, directory, chance):
    at_least, port = min(saved), free_port()
    resumed[:] = [-1, -1]
    ranks = [FORK.Process(target=run_rank, args=(train, rank, directory, port)) for rank in range(2)]

    def wait(condition):
        while not condition():
            assert all(rank.is_alive() for rank in ranks), "a rank has failed"
            time.sleep(0.0005)

    with contextlib.ExitStack() as stack:
        for rank in ranks:
            rank.start()
            stack.callback(rank.join)
            stack.callback(rank.kill)
        wait(lambda: min(resumed) >= 0)
        assert resumed[0] == resumed[1] >= at_least, f"resumed at {resumed[:]}, and {at_least} was saved"
        before = set(os.listdir(directory))
        wait(lambda: set(os.listdir(directory)) - before)
        for rank in chance.sample(ranks, 2):  # the launcher stops the survivor a little later
            time.sleep(10 ** chance.uniform(-4, -1.5))
            rank.kill()


def main():
    framework, directory, kills, seed = sys.argv[1:]
    train, chance = globals()[f"with_{framework}"](), random.Random(seed)
    skipped = logging.handlers.BufferingHandler(10**6)
    logging.getLogger("rdzv").addHandler(skipped)
    for number in itertools.count(1):
        was_torn = bool(skipped.buffer)
        kill_during_a_save(train, Path(directory), chance)
        if number > int(kills) and was_torn and resumed[0] > 0:
            break
        rdzv.latest_checkpoint(directory)
    print(*sorted({record.getMessage() for record in skipped.buffer}), f"resumed {number - 1} times", sep="\n")


if __name__ == "__main__":
    main()
