"""python -m tests.support.e2e.workers.kinds_of_state FOLDER CALL [FEATURE...] [PLACE-STEP...]: each kind of value in
one State.

CALL is batches, rescue_point or rounds. The ranks are killed in turn, or the last one's whole node with `host`.
With `varied`, the second fault is an exception and the third one a hang.
"""

import copy
import hashlib
import json
import os
import random
import signal
import sys
import time
from pathlib import Path

import numpy as np
import torch
import torch.distributed as dist
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.nn.parallel import DistributedDataParallel

import rdzv

(folder := Path(sys.argv[1])).mkdir(exist_ok=True)
os.chdir(folder)
CALL, FEATURES, STEPS = sys.argv[2], sys.argv[3:], 12
KILLS = [it for it in FEATURES if "-" in it]


class Reader:
    def __init__(self, rank):
        self.rows, self.at = torch.arange(40_000.0).sin().view(-1, 8), 4 * rank

    def take(self):
        self.at += 16
        return self.rows[self.at : self.at + 4]


class Average:
    def __init__(self):
        self.shadow = torch.zeros(300, 80)


class Halves(torch.optim.Optimizer):
    """Each rank keeps the momentum of its rows."""

    @torch.no_grad()
    def step(self):
        for weight in self.param_groups[0]["params"]:
            mine = slice(rank, None, dist.get_world_size())
            speed = self.state[weight].setdefault("speed", torch.zeros_like(weight[mine]))
            (change := torch.zeros_like(weight))[mine] = speed.mul_(0.9).add_(weight.grad[mine])
            dist.all_reduce(change)
            weight -= self.param_groups[0]["lr"] * change


def at(place):
    number = rdzv.round().number
    if KILLS[number - 1 : number] == [f"{place}-{state.step}"]:
        if "host" in FEATURES:
            print("the host may die", flush=True)
            time.sleep(999)
        if rank == number % dist.get_world_size():
            if "varied" in FEATURES and number == 2:
                raise ValueError("a planned fault")
            if "varied" in FEATURES and number == 3:
                time.sleep(999)
            os.kill(os.getpid(), signal.SIGKILL)


def learn(ddp):
    state.shuffle.shuffle(state.order)
    batch = state.reader.take() + state.noise.normal() + state.order[0] / 70_000 + state.memory[:8]
    state.memory[state.step] = batch.mean()
    optimizer.zero_grad()
    loss = (output := ddp(batch)).sub(batch.cos()).square().mean()
    state.total += loss.item()
    if "queue" in FEATURES:
        model.queue[state.step] = output.detach().mean() + model.queue.sum()
    at("forward")
    loss.backward()
    if "skips" not in FEATURES or rank or state.step not in (3, 4, 5):
        optimizer.step()
    if rank == 0:
        with Path("steps").open("a") as file:
            file.write(f"{state.step + 1}\n")
    at("updated")
    state.schedule.step()
    state.average.shadow.lerp_(model[3].weight.detach(), 0.1)
    state.teacher.weight.data.lerp_(model[0].weight.data, 0.1)
    state.best = min(state.best, model[0].bias.sum().item())


def wrap():
    return DistributedDataParallel(model, bucket_cap_mb=0.002, static_graph="static" in FEATURES)


def finish():
    found = {"model": [it.tolist() for it in model.state_dict().values()], "reader": state.reader.at}
    found |= {"average": state.average.shadow.tolist(), "teacher": state.teacher.weight.tolist(), "order": state.order}
    found |= {"memory": state.memory.tolist(), "total": state.total, "best": state.best}
    dist.all_gather_object(results := [None] * dist.get_world_size(), found)
    digests = {name: hashlib.sha256(repr([it[name] for it in results]).encode()).hexdigest()[:8] for name in found}
    if rank == 0:
        Path("result").write_text(json.dumps(digests, indent=0))


rank = int(os.environ["RANK"])
if CALL != "rounds":
    dist.init_process_group("gloo")
torch.manual_seed(0)
layers = torch.nn.Linear(8, 80), torch.nn.LayerNorm(80), torch.nn.Dropout(0.1), torch.nn.Linear(80, 300)
model = torch.nn.Sequential(*layers, torch.nn.Linear(300, 8))
model.register_buffer("queue", torch.zeros(70_000))
torch.manual_seed(rank)
if "zero" in FEATURES:
    optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.Adam, lr=0.01)
else:
    optimizer = (
        Halves(model.parameters(), {"lr": 0.01}) if "split" in FEATURES else torch.optim.Adam(model.parameters())
    )
state = rdzv.State(
    model=model,
    optimizer=optimizer,
    schedule=torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9),
    teacher=copy.deepcopy(model[0]).requires_grad_(False),
    average=Average(),
    order=list(range(70_000)),
    shuffle=random.Random(0),
    noise=np.random.default_rng(rank),
    reader=rdzv.PerRank(Reader(rank)),
    memory=rdzv.PerRank(torch.zeros(99 if "host" in FEATURES else 70_000), resize=lambda old, *_: sum(old)),
    total=rdzv.PerRank(0.0, resize=lambda old, rank, size: sum(old) / size),
    best=9.0,
)
if "bank" in FEATURES:  # the shape of this one depends on the size
    ones = torch.ones(400_000 // dist.get_world_size())
    state.bank = rdzv.PerRank(ones, resize=lambda old, rank, size: torch.cat(old).chunk(size)[rank])
if CALL == "rounds":
    for world in rdzv.rounds(state):
        with world.process_group("gloo"):
            ddp = wrap()
            while state.step < STEPS:
                with world.step(state):
                    learn(ddp)
            finish()
    sys.exit()
ddp = wrap()
if CALL == "batches":
    for steps in [STEPS // 2] * 2 if "stages" in FEATURES else [STEPS]:
        for _ in rdzv.batches(state, range(steps)):
            print(f"step {state.step} begins with {state.total}", flush=True)
            if "bank" in FEATURES:
                assert state.bank.sum() * dist.get_world_size() == 400_000 * (state.step + 1)
                state.bank += 1
            learn(ddp)
            state.step += 1
else:
    state.restore("state.pt")
    while state.step < STEPS:
        learn(ddp)
        state.step += 1
        rdzv.rescue_point("state.pt", state)
finish()
dist.destroy_process_group()
