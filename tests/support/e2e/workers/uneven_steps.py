"""Ranks that do not make their steps together: `uneven_steps.py HABIT [dies]`. Except `slow`, the habits use only what
release 0.2 has."""

import os
import signal
import sys
import time

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import rdzv

model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
state = rdzv.State(model=model, optimizer=optimizer, step=0, periods=0)
born = os.environ["RENDEZVOUSD_ROUND"]


def train(world, steps, module=model, before=lambda: None, after=lambda: None):
    for _ in range(steps):
        with world.step(state):
            optimizer.zero_grad()
            module(torch.ones(2)).sum().backward()
            before()
            optimizer.step()
            after()
        if "dies" in sys.argv and (world.round, world.rank, state.step) == (1, 1, 4):
            os.kill(os.getpid(), signal.SIGKILL)


def average():
    for parameter in model.parameters():
        dist.all_reduce(parameter.data.div_(dist.get_world_size()))


def uneven_ends(world):
    train(world, 3 + 2 * world.rank)


def local_sgd(world):
    while state.periods < 3:
        train(world, 2 + world.rank)
        average()
        state.periods += 1


def averages_in_a_step(world):
    for _ in range(3):
        train(world, 1 + world.rank)
        train(world, 1, before=average)


def alone_at_first(world, meet=dist.barrier):
    train(world, 3 * (world.rank == 0))
    meet()
    train(world, 4, DistributedDataParallel(model))


def alone_at_last(world):
    train(world, 4, DistributedDataParallel(model))
    train(world, 3 * (world.rank == 0))
    dist.barrier()


def joins(world):
    ddp = DistributedDataParallel(model)
    with ddp.join():
        train(world, 2 + 2 * world.rank, ddp)


def subgroup(world):
    group = dist.new_group()
    alone_at_first(world, lambda: dist.barrier(group))


def receives(world):
    def meet():
        for rank in range(1, world.size) if world.rank == 0 else [0]:
            (dist.send if world.rank == 0 else dist.recv)(torch.zeros(1), rank)

    alone_at_first(world, meet)


def one_optimizer(world):
    """Only rank 0 changes the parameters, and then sends them."""
    for _ in range(4):
        with world.step(state):
            model(torch.ones(2)).sum().backward()
            if world.rank == 0:
                optimizer.step()
            dist.broadcast(model.weight.data, 0)


def slow(world):
    """Rank 1 is late for a step, and for an optimizer. The ranks still make the same steps."""

    def count():
        state.total += world.rank + 1
        time.sleep(2 * ((world.rank, state.step) == (1, 2)))

    ddp = DistributedDataParallel(model)
    while state.step < 6:
        time.sleep(2 * ((world.rank, state.step) == (1, 1)))
        train(world, 1, ddp, before=count)


if sys.argv[1] == "slow":
    state.total = rdzv.PerRank(0)
for world in rdzv.rounds(state):
    with world.process_group("gloo"):
        globals()[sys.argv[1]](world)
print(f"rank {world.rank} has made {state.step} steps, born in {born}, with the total {getattr(state, 'total', 0)}")
