"""python -m tests.support.e2e.workers.uneven_loop FOLDER [PLACE-STEP...]: a loop whose ranks take different paths.

Rank 1 leaves out a batch, the epoch ends with `break`, and rank 0 evaluates alone. The ranks are killed in turn.
"""

import os
import signal
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader

import rdzv

(folder := Path(sys.argv[1])).mkdir(exist_ok=True)
os.chdir(folder)
dist.init_process_group("gloo")
rank, number = dist.get_rank(), rdzv.round().number
torch.manual_seed(rank)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer, average = torch.optim.Adam(model.parameters(), lr=0.1), torch.optim.swa_utils.AveragedModel(model.module)
loader = DataLoader(torch.rand(12, 4), 2, shuffle=True)
state = rdzv.State(model=model, optimizer=optimizer, average=average, total=0.0)


def at(place):
    if sys.argv[1 + number : 2 + number] == [f"{place}-{state.step}"] and rank == number % 2:
        os.kill(os.getpid(), signal.SIGKILL)


for _ in rdzv.epochs(state, range(3)):
    for i, batch in rdzv.batches(state, loader):
        if (rank, i) == (1, 1):
            continue
        at("begin")
        optimizer.zero_grad()
        (loss := (model(batch) - batch.sin()).square().mean()).backward()
        state.total += loss.item()
        optimizer.step()
        average.update_parameters(model.module)
        state.step += 1
        if rank == 0:
            with (folder / "steps").open("a") as file:
                file.write(f"{state.step}\n")
        at("log")
        dist.all_reduce(loss.detach())
        if state.step % 4 == 0:
            break
    if rank == 0:
        for _, batch in rdzv.batches(state, torch.ones(2, 4)):
            average(batch)
    at("evaluation")
    dist.barrier()
results = [None] * dist.get_world_size()
dist.all_gather_object(results, [state.total, *(it.tolist() for it in (*model.parameters(), *average.parameters()))])
if rank == 0:
    (folder / "result").write_text(str(results))
dist.destroy_process_group()
