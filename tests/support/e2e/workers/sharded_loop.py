"""python -m tests.support.e2e.workers.sharded_loop FOLDER [WORD...]: a loop with FSDP2 and no code to resume.

A word like `update-4` kills the last rank once, at this place of step 4. With `hsdp`, two ranks share a model.
With `two`, it has two optimizers. A word like `accelerate:zero3:bf16` lets Accelerate shard the model.
With `large`, the job counts as a large one.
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
from tests.support.e2e.workers.large_job import as_large_job

folder, words = Path(sys.argv[1]), sys.argv[2:]
if "large" in words:
    as_large_job()
folder.mkdir(exist_ok=True)
os.chdir(folder)
dist.init_process_group("gloo")
rank, size = dist.get_rank(), dist.get_world_size()
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(4, 9), nn.Dropout(0.2), nn.Sequential(nn.Linear(9, 9), nn.Tanh()), nn.Linear(9, 1))
samples = torch.randn(12 * max(4, size), 4)
accelerator = None
if chosen := [it.split(":")[1:] for it in words if it.startswith("accelerate:")]:
    from tests.support.e2e.workers.sharding_on_cpu import accelerator_for

    accelerator = accelerator_for(*chosen[0])
else:
    shape, names = ((size // 2, 2), ("replicate", "shard")) if "hsdp" in words else ((size,), ("shard",))
    for part in (model[2], model):
        fully_shard(part, mesh=init_device_mesh("cpu", shape, mesh_dim_names=names))
optimizer = torch.optim.AdamW([it for it in model.parameters() if it.ndim == 2 or "two" not in words], lr=1e-2)
other = torch.optim.SGD([it for it in model.parameters() if it.ndim == 1], 1e-2, 0.9) if "two" in words else None
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
if accelerator is not None:
    model, optimizer, scheduler = accelerator.prepare(model, optimizer, scheduler)
    samples = samples.to(next(model.parameters()).dtype)
torch.manual_seed(1 + rank)
loader = DataLoader(samples, max(1, 4 // size), sampler=(sampler := DistributedSampler(samples)))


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


state = rdzv.State(model=model, optimizer=optimizer, other=other, scheduler=scheduler, losses=0.0, total=0.0)
evaluate()
for epoch in rdzv.epochs(state, range(3)):
    sampler.set_epoch(epoch)
    for at, batch in rdzv.batches(state, loader):
        loss = model(batch).float().square().mean()
        if accelerator is None:
            loss.backward()
        else:
            accelerator.sync_gradients = bool(at % 2)
            accelerator.backward(loss)
        if at % 2:
            pass_place("update")
            for it in filter(None, (optimizer, other)):
                it.step()
                it.zero_grad()
            scheduler.step()
            state.total += loss.item() * (state.step % 4 != 3)  # a kill in the evaluation would come before it counts
            state.step += 1
            note("steps", state.step)
            if state.step % 4 == 0:
                state.losses += evaluate()
    state.losses += evaluate()
pass_place("end")
dist.barrier()  # under HSDP, rank 0 would write its result without the killed rank
with torch.no_grad():
    outputs = model(samples).float()
note("result", f"{hashlib.sha256(outputs.numpy()).hexdigest()} {state.losses!r} {state.total!r} {torch.rand(1).item()}")
dist.destroy_process_group()
