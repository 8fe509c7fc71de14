"""A worker is killed in step 4, and the job repeats only this step. The script saves no checkpoint.

    rdzvrun --rescue --nproc-per-node=2 --max-restarts=1 examples/one_kill.py

Without `--rescue`, the second round begins at step 1.
"""

import os
import signal
from pathlib import Path

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import rdzv

path = Path("one_kill.pt")
dist.init_process_group("gloo")
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
state = rdzv.State(model=model, optimizer=optimizer)
state.restore(path)  # if the file exists

ddp = DistributedDataParallel(model)
while state.step < 5:
    if dist.get_rank() == 0:
        print(f"step {state.step + 1}", flush=True)
    optimizer.zero_grad()
    loss = ddp(torch.rand(8, 4)).square().mean()
    dist.barrier()  # rank 0 has printed the step before the kill
    if state.step + 1 == 4 and dist.get_rank() == 1 and rdzv.round().restart_count == 0:
        os.kill(os.getpid(), signal.SIGKILL)
    loss.backward()
    optimizer.step()
    state.step += 1
    rdzv.rescue_point(path, state)  # if a worker dies, a survivor saves this step

path.unlink(missing_ok=True)  # the next run begins at step 1 again
dist.destroy_process_group()
