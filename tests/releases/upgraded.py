"""A training whose installation is replaced in step 4, after which a worker dies: `upgraded.py plain|rescued`."""

import os
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

dist.init_process_group("gloo")
torch.manual_seed(0)
rows = torch.randn(32, 4)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.Adam(model.parameters(), lr=0.1)
wrapped = torch.nn.parallel.DistributedDataParallel(model)
steps = enumerate(range(1, 9))
if sys.argv[1] == "rescued":
    import rdzv

    steps = rdzv.batches(rdzv.State(model=model, optimizer=optimizer), range(1, 9))

for _, step in steps:
    print(f"step {step}", flush=True)
    optimizer.zero_grad()
    wrapped(rows[step + dist.get_rank() :: 8]).square().mean().backward()
    optimizer.step()
    if step == 4 and dist.get_rank() == 1 and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
        print("waiting for the upgrade", flush=True)
        while not Path("upgraded").exists():
            time.sleep(0.05)
        os.kill(os.getpid(), signal.SIGKILL)
    dist.barrier()

print("trained", flush=True)
dist.destroy_process_group()
