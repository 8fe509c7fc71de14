"""The training of train.py without a checkpoint: `recovers.py rescue|in-process`. The last rank is killed once."""

import os
import sys

import common
import torch
import torch.distributed as dist

import rdzv

FAULTY_STEP, STEPS = 6, 8

device = common.choose_device()
model = common.make_model(device)
optimizer = torch.optim.AdamW(model.parameters())


def update(wrapped: torch.nn.Module, step: int) -> None:
    if step == FAULTY_STEP:
        common.cause_fault("kill")
    optimizer.zero_grad()
    loss = wrapped(common.batch(device, step)).square().mean()
    loss.backward()
    optimizer.step()
    loss.item()
    common.mark("step", [step, os.getpid()])


def with_rescue() -> None:
    wrapped = torch.nn.parallel.DistributedDataParallel(model)
    for _, step in rdzv.batches(rdzv.State(model=model, optimizer=optimizer), range(STEPS)):
        update(wrapped, step)


def in_process() -> None:
    state = rdzv.State(model=model, optimizer=optimizer, step=0)
    for world in rdzv.rounds(state):
        with world.process_group(common.backend_of(device)):
            wrapped = torch.nn.parallel.DistributedDataParallel(model)
            while state.step < STEPS:
                with world.step(state):
                    update(wrapped, state.step)


if sys.argv[1] == "rescue":
    common.join(device)
    with_rescue()
    dist.destroy_process_group()
else:
    in_process()
common.mark_weights(model)
