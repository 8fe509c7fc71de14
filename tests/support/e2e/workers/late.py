"""A training with a constant global batch, whose set-up obeys the file `set-up-NODE`: hold, fail or rank."""

import json
import os
import time
from pathlib import Path

import torch

import rdzv

HERE, NODE = Path(os.environ["HARNESS_DIR"]), os.environ["HARNESS_NODE"]
ORDER, END = HERE / "orders" / f"set-up-{NODE}", HERE / "orders" / "end"


def write(name, **values):
    with (HERE / name).open("a") as file:
        file.write(json.dumps({"node": NODE, "pid": os.getpid(), **values}) + "\n")


def make():
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 1).double()
    return model, torch.optim.SGD(model.parameters(), lr=0.001, momentum=0.9)


def loss_of(model, batch):
    return (model(batch[:, :4]) - batch[:, 4:]).square().mean()


data = torch.rand(5000, 5, generator=torch.Generator().manual_seed(1)).double()
sampler = rdzv.StepSampler(data, global_batch=12)
loader = torch.utils.data.DataLoader(data, batch_sampler=sampler)
model, optimizer = make()
state = rdzv.State(model=model, optimizer=optimizer, step=0)
write("set-ups")
while order := ORDER.exists() and ORDER.read_text():
    if order == "fail":
        raise OSError("no data")
    if order == "rank":
        write("ranks", rank=os.environ.get("RANK", "0"))
        break
    time.sleep(0.05)
for world in rdzv.rounds(state):
    with world.process_group("gloo"):
        ddp = torch.nn.parallel.DistributedDataParallel(model, init_sync=False)
        for step in sampler.steps(loader, start=state.step):
            with world.step(state):
                optimizer.zero_grad()
                for batch, weight in step.micro_batches(ddp):
                    (loss_of(ddp, batch) * weight).backward()
                optimizer.step()
            write("steps", step=state.step, rank=world.rank, size=world.size, round=world.round)
            if END.exists() and state.step >= int(END.read_text()):
                break
            time.sleep(0.05)
alone, optimizer = make()
for number in range(state.step):
    optimizer.zero_grad()
    loss_of(alone, data[sampler.indices(number)]).backward()
    optimizer.step()
write("ends", distance=float((alone.weight - model.weight).detach().abs().max()))
