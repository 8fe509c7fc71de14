"""python -m tests.e2e.workers.sharded_loop FOLDER [WORD...]: a loop with FSDP2 and no code to resume.

A word like `update-4` kills the last rank once, at this place of step 4. With `hsdp`, two ranks share a model.
"""

import hashlib
import os
import signal
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, DistributedSampler

import rdzv

folder, words = Path(sys.argv[1]), sys.argv[2:]
folder.mkdir(exist_ok=True)
os.chdir(folder)
dist.init_process_group("gloo")
rank, size = dist.get_rank(), dist.get_world_size()
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(4, 9), nn.Dropout(0.2), nn.Sequential(nn.Linear(9, 9), nn.Tanh()), nn.Linear(9, 1))
samples = torch.randn(48, 4)
shape, names = ((size // 2, 2), ("replicate", "shard")) if "hsdp" in words else ((size,), ("shard",))
for part in (model[2], model):
    fully_shard(part, mesh=init_device_mesh("cpu", shape, mesh_dim_names=names))
torch.manual_seed(1 + rank)
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
loader = DataLoader(samples, 4 // size, sampler=(sampler := DistributedSampler(samples)))


def note(name, line):
    if rank == 0:
        with Path(name).open("a") as file:
            file.write(f"{line}\n")


def pass_place(place):
    if (word := f"{place}-{state.step}") in words and rank == size - 1 and not Path(word).exists():
        Path(word).touch()
        os.kill(os.getpid(), signal.SIGKILL)


def evaluate():
    """The root keeps its whole weights afterwards."""
    model.eval()
    with torch.no_grad():
        pass_place("evaluation")
        loss = model(samples).square().mean().item()
    model.train()
    return loss


state = rdzv.State(model=model, optimizer=optimizer, scheduler=scheduler, losses=0.0)
evaluate()
for epoch in rdzv.epochs(state, range(3)):
    sampler.set_epoch(epoch)
    for at, batch in rdzv.batches(state, loader):
        model(batch).square().mean().backward()
        if at % 2:
            pass_place("update")
            optimizer.step()
            optimizer.zero_grad()
            scheduler.step()
            state.step += 1
            note("steps", state.step)
            if state.step % 4 == 0:
                state.losses += evaluate()
    state.losses += evaluate()
pass_place("end")
model.reshard()
weights = torch.cat([it.full_tensor().flatten() for it in model.parameters()]).detach()
note("result", f"{hashlib.sha256(weights.numpy()).hexdigest()} {state.losses!r} {torch.rand(1).item()!r}")
dist.destroy_process_group()
