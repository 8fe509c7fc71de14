"""python -m tests.support.e2e.workers.sharded_point FOLDER [WORD...]: a sharded loop that resumes from its own
checkpoints.

It uses torch.distributed.checkpoint, or Accelerate with a word like `accelerate:zero3`. A word like `update-4` kills
the last rank once, at this place of step 4. `wait-4` waits there for the file `go`. With `halves`, plain SGD makes an
update only in even steps. With `full`, the save of a drain fails on the last rank.
"""

import hashlib
import os
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

import rdzv

STEPS, SAVED = 14, 6
folder, words = Path(sys.argv[1]), sys.argv[2:]
folder.mkdir(exist_ok=True)
os.chdir(folder)
rank, size = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(4, 9), nn.Sequential(nn.Linear(9, 8), nn.Tanh(), nn.Linear(8, 9)), nn.Linear(9, 1))


class Counter:
    step = 0

    def state_dict(self):
        return {"step": self.step}

    def load_state_dict(self, saved):
        self.step = saved["step"]


class WithDcp:
    def __init__(self):
        second = 2 if {"hsdp", "tp"} & set(words) else 1
        mesh = init_device_mesh("cpu", (size // second, second), mesh_dim_names=("first", "second"))
        self.part = rank // second if "tp" in words else rank
        if "tp" in words:
            parallelize_module(model[1], mesh["second"], {"0": ColwiseParallel(), "2": RowwiseParallel()})
        for part in (model[1], model):
            fully_shard(part, mesh=mesh if "hsdp" in words else mesh["first"])
        self.model, self.optimizer = model, torch.optim.AdamW(model.parameters(), lr=1e-2, foreach=False)
        if "halves" in words:
            self.optimizer = torch.optim.SGD(model.parameters(), lr=1e-2, foreach=False)
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.9)
        self.state = {"app": self, "scheduler": self.scheduler, "counter": counter}

    def state_dict(self):
        weights, moments = get_state_dict(model, self.optimizer)
        return {"model": weights, "optimizer": moments, f"random-{self.part}": torch.get_rng_state()}

    def load_state_dict(self, saved):
        set_state_dict(model, self.optimizer, model_state_dict=saved["model"], optim_state_dict=saved["optimizer"])
        torch.set_rng_state(saved[f"random-{self.part}"])

    def save(self, path):
        dcp.save(self.state, checkpoint_id=path)

    def load(self, path):
        dcp.load(self.state, checkpoint_id=path)

    def backward(self, loss):
        loss.backward()


class WithAccelerate:
    def __init__(self, sharding, precision="no"):
        from tests.support.e2e.workers.sharding_on_cpu import accelerator_for

        self.state, self.part = accelerator_for(sharding, precision), rank
        optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
        self.model, self.optimizer, self.scheduler = self.state.prepare(model, optimizer, scheduler)
        self.state.register_for_checkpointing(counter)
        self.save, self.load, self.backward = self.state.save_state, self.state.load_state, self.state.backward


def note(name, line):
    if rank == 0:
        with Path(name).open("a") as file:
            file.write(f"{line}\n")


def pass_place(place):
    if (word := f"{place}-{counter.step}") in words and rank == size - 1 and not Path(word).exists():
        Path(word).touch()
        os.kill(os.getpid(), signal.SIGKILL)


def path():
    return f"checkpoints/step-{counter.step}" if "numbered" in words else "checkpoint"


counter = Counter()
chosen = [it.split(":")[1:] for it in words if it.startswith("accelerate:")]
run = WithAccelerate(*chosen[0]) if chosen else WithDcp()
if "full" in words and rank == size - 1:  # this rank leaves the drain's save before its collectives
    stock_save = dcp.save
    dcp.save = lambda *it, checkpoint_id: (
        Path("/dev/full").write_text("x")
        if ".tmp" in str(checkpoint_id)
        else stock_save(*it, checkpoint_id=checkpoint_id)
    )
torch.manual_seed(1 + run.part)
last = rdzv.latest_checkpoint("checkpoints") if "numbered" in words else Path(path()).exists() and path()
if last and "afresh" not in words:
    run.load(last)
    pass_place("load")
dtype = next(model.parameters()).dtype
while counter.step < STEPS:
    while f"wait-{counter.step}" in words and not Path("go").exists():
        time.sleep(0.02)
    counter.step += 1
    run.backward(run.model(torch.randn(4, 4).to(dtype)).float().square().mean())
    pass_place("update")
    if "halves" not in words or counter.step % 2 == 0:
        run.optimizer.step()
        run.optimizer.zero_grad()
        run.scheduler.step()
    note("steps", counter.step)
    rdzv.rescue_point(path(), run.state, step=counter.step)
    pass_place("copy")
    if counter.step % SAVED == 0 and "unsaved" not in words:
        run.save(path())
        pass_place("save")
with torch.no_grad():
    outputs = run.model(torch.randn(64, 4).to(dtype)).float()
note("result", f"{hashlib.sha256(outputs.numpy()).hexdigest()} {run.scheduler.get_last_lr()}")
dist.destroy_process_group()
