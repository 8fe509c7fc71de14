"""Kills two ranks at random moments of their saves, and resumes them: FRAMEWORK DIRECTORY KILLS SEED.

After step N each weight is N, so a rank can check what it has loaded. The ranks are forks, which import nothing.
"""

import contextlib
import gc
import importlib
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
from tests.support.ports import free_port

FORK = multiprocessing.get_context("fork")
SIZE = 500_000
saved = FORK.RawArray("q", 2)  # by rank: the last step whose save has returned
resumed = FORK.RawArray("q", 2)


def resume(step, weights):
    weights = weights.full_tensor() if hasattr(weights, "full_tensor") else weights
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


class Counter(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.weights = torch.nn.Parameter(torch.zeros(SIZE))

    def forward(self, x=None):
        return {"loss": -self.weights.sum()}


def deepspeed_config(stage):
    zero = {"stage": stage, "stage3_param_persistence_threshold": 0}
    return {
        "train_micro_batch_size_per_gpu": 8, "gradient_accumulation_steps": 1, "gradient_clipping": 0.0,
        "zero_optimization": zero, "zero_allow_untested_optimizer": True,
    }  # fmt: skip


def import_deepspeed():
    import deepspeed

    # It would compile an operator that gloo does not need.
    importlib.import_module("deepspeed.comm.torch").build_shm_op = lambda: None
    return deepspeed


def with_deepspeed(stage=2):
    deepspeed = import_deepspeed()

    def train(rank, directory):
        deepspeed.init_distributed("gloo")
        optimizer = torch.optim.SGD((model := Counter()).parameters(), lr=1.0)
        engine, *_ = deepspeed.initialize(model=model, optimizer=optimizer, config=deepspeed_config(stage))
        if path := rdzv.latest_checkpoint(directory):
            engine.load_checkpoint(*os.path.split(path))
        with deepspeed.zero.GatheredParameters([model.weights], enabled=stage == 3):
            resume(engine.global_steps, model.weights)
        while True:
            engine.backward(engine()["loss"])
            engine.step()
            engine.save_checkpoint(directory)
            saved[rank] = engine.global_steps

    return train


def with_deepspeed_zero3():
    return with_deepspeed(3)


def with_accelerate():
    from accelerate import Accelerator

    def train(rank, directory):
        accelerator, step = Accelerator(cpu=True), 0
        model, optimizer = accelerator.prepare(counter := Counter(), torch.optim.SGD(counter.parameters(), lr=1.0))
        if path := rdzv.latest_checkpoint(directory):
            assert Path(path, f"random_states_{rank}.pkl").exists() or path.endswith("step_1"), "it loads without one"
            accelerator.load_state(path)
            step = int(path.rpartition("_")[2])
        resume(step, counter.weights)
        while True:
            optimizer.zero_grad()
            accelerator.backward(model()["loss"])
            optimizer.step()
            accelerator.save_state(directory / f"step_{(step := step + 1)}")
            saved[rank] = step

    return train


def with_timm():
    from timm.models import resume_checkpoint
    from timm.utils import CheckpointSaver

    def train(rank, directory):
        dist.init_process_group("gloo")
        optimizer, epoch = torch.optim.SGD((model := Counter()).parameters(), lr=1.0), 0
        if path := rdzv.latest_checkpoint(directory):
            epoch = resume_checkpoint(model, path, optimizer)
        resume(epoch, model.weights)
        dist.barrier()
        saver = CheckpointSaver(model, optimizer, checkpoint_dir=str(directory), max_history=2)
        for epoch in itertools.count(epoch):  # noqa: B020
            model.weights.data += 1
            if rank == 0:
                saver.save_checkpoint(epoch, metric=random.random())
            dist.barrier()
            saved[rank] = epoch + 1

    return train


def with_torchtitan():
    from torch.distributed.fsdp import fully_shard
    from torchtitan.components.checkpoint import CheckpointManager
    from torchtitan.config import Checkpoint

    def train(rank, directory):
        dist.init_process_group("gloo")
        model = fully_shard(Counter(), mesh=dist.init_device_mesh("cpu", (2,)))
        options = Checkpoint(enable=True, interval=1, keep_latest_k=3, folder="")
        manager, step = CheckpointManager({}, [model], {}, {}, {}, options, None, str(directory)), 0
        if path := rdzv.latest_checkpoint(directory):
            manager.load(step := int(path.rpartition("-")[2]))
        resume(step, model.weights)
        while True:
            model.weights.data += 1
            manager.save(step := step + 1)
            saved[rank] = step

    return train


def with_transformers_fsdp():
    from accelerate.state import AcceleratorState
    from accelerate.utils import DistributedType

    initialize = AcceleratorState.__init__

    def use_fsdp(state, *arguments, fsdp_plugin=None, **named):  # Accelerate allows FSDP only on accelerators
        initialize(state, *arguments, fsdp_plugin=fsdp_plugin, **named)
        if fsdp_plugin is not None:
            state.distributed_type, state.fsdp_plugin = DistributedType.FSDP, fsdp_plugin

    AcceleratorState.__init__ = use_fsdp
    return with_transformers(fsdp=True, fsdp_config={"version": 2, "state_dict_type": "SHARDED_STATE_DICT"})


def with_transformers_deepspeed():
    import_deepspeed()
    return with_transformers(deepspeed=deepspeed_config(2), use_cpu=False, ddp_backend="gloo")


def with_transformers(**options):
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Report(TrainerCallback):
        def on_train_begin(self, args, state, control, model, **_):
            resume(state.global_step, model.weights)

        def on_save(self, args, state, control, **_):
            saved[args.process_index] = state.global_step

    def train(rank, directory):
        arguments = TrainingArguments(
            str(directory), max_steps=10**6, save_steps=1, save_total_limit=2, optim="sgd", learning_rate=1.0,
            lr_scheduler_type="constant", max_grad_norm=0, report_to=[], disable_tqdm=True,
            **{"use_cpu": True} | options,
        )  # fmt: skip
        trainer = Trainer(Counter(), arguments, train_dataset=[{"x": 0.0}] * 64, callbacks=[Report()])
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
    for name in ("torch._dynamo", "deepspeed") if framework != "dcp" else ():  # each rank would import these
        with contextlib.suppress(ImportError):
            importlib.import_module(name)
    gc.freeze()  # DeepSpeed collects several times at its start, and would copy all imported modules into each rank
    skipped = logging.handlers.BufferingHandler(10**6)
    logging.getLogger("rdzv").addHandler(skipped)
    for number in itertools.count(1):
        was_torn = bool(skipped.buffer)
        kill_during_a_save(train, Path(directory), chance)
        if number > int(kills) and (was_torn or framework == "timm") and resumed[0] > 0:
            break
        rdzv.latest_checkpoint(directory)
    print(*sorted({record.getMessage() for record in skipped.buffer}), f"resumed {number - 1} times", sep="\n")


if __name__ == "__main__":
    main()
