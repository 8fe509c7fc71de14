"""A worker is killed in step 4, and the job repeats only this step. The script saves no checkpoint.

    rdzvrun --rescue --nproc-per-node=2 --max-restarts=1 examples/one_kill.py

Without `--rescue`, the second round begins at step 1.
"""

import os
import signal

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import rdzv

dist.init_process_group("gloo")
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
state = rdzv.State(model=model, optimizer=optimizer)

ddp = DistributedDataParallel(model)
for _, step in rdzv.batches(state, range(1, 6)):
    if dist.get_rank() == 0:
        print(f"step {step}", flush=True)
    optimizer.zero_grad()
    ddp(torch.rand(8, 4)).square().mean().backward()
    optimizer.step()
    if step == 4 and dist.get_rank() == 1 and rdzv.round().restart_count == 0:
        os.kill(os.getpid(), signal.SIGKILL)
    dist.barrier()  # rank 0 prints no later step before the kill
dist.destroy_process_group()
