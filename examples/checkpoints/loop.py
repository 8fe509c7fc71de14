"""A loop that saves its own checkpoints in `out`, and resumes from the newest one in the middle of an epoch."""

import os
from itertools import islice

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import rdzv

dist.init_process_group("gloo")
torch.manual_seed(0)
inputs = torch.randn(1280, 4)
dataset = TensorDataset(inputs, inputs.sum(dim=1, keepdim=True).sin())
sampler = DistributedSampler(dataset)
loader = DataLoader(dataset, batch_size=16, sampler=sampler)
model = torch.nn.Sequential(torch.nn.Linear(4, 64), torch.nn.Tanh(), torch.nn.Linear(64, 1))
optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, gamma=0.99)
parts = {"model": model, "optimizer": optimizer, "scheduler": scheduler}

step = 0
if path := rdzv.latest_checkpoint("out"):
    saved = torch.load(path, map_location="cpu")
    step = saved["step"]
    for name, part in parts.items():
        part.load_state_dict(saved[name])

ddp = DistributedDataParallel(model)
os.makedirs("out", exist_ok=True)
for epoch in range(step // len(loader), 5):
    sampler.set_epoch(epoch)
    for x, y in islice(loader, step % len(loader), None):  # skips the finished batches
        optimizer.zero_grad()
        torch.nn.functional.mse_loss(ddp(x), y).backward()
        optimizer.step()
        scheduler.step()
        step += 1
        rdzv.progress(step=step)
        if rdzv.should_stop() or step % 50 == 0:
            if dist.get_rank() == 0:
                with rdzv.publish(f"out/step-{step}.pt") as temporary:
                    torch.save({"step": step} | {name: part.state_dict() for name, part in parts.items()}, temporary)
            rdzv.leave()  # exits only if should_stop() has returned True
dist.destroy_process_group()
