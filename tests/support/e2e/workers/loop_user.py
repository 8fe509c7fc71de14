"""python -m tests.support.e2e.workers.loop_user FOLDER STEP [sharded]: a loop that logs its samples, and waits in
STEP."""

import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, DistributedSampler

import rdzv

folder, waits_in = Path(sys.argv[1]), int(sys.argv[2])
(folder / "work").mkdir(exist_ok=True)
os.chdir(folder / "work")
dist.init_process_group("gloo")
model = (fully_shard if "sharded" in sys.argv else torch.nn.parallel.DistributedDataParallel)(torch.nn.Linear(1, 4))
optimizer = torch.optim.SGD(model.parameters(), lr=1e-5)
samples = torch.arange(96)
loader = DataLoader(samples, 2, sampler=(sampler := DistributedSampler(samples)))
state = rdzv.State(model=model, optimizer=optimizer, counts=torch.zeros(96))
for epoch in rdzv.epochs(state, range(2)):
    sampler.set_epoch(epoch)
    for _, batch in rdzv.batches(state, loader):
        if dist.get_rank() == 0:
            with (folder / "steps").open("a") as file:
                file.write(f"{rdzv.round().number} {state.step + 1}\n")
        while state.step + 1 == waits_in and not (folder / "go").exists():
            time.sleep(0.01)
        model(batch.float()[:, None]).mean().backward()
        dist.all_reduce(trained := torch.bincount(batch, minlength=96))
        state.counts += trained
        optimizer.step()
        optimizer.zero_grad()
        state.step += 1
if dist.get_rank() == 0:
    (folder / "counts").write_text(str(state.counts.int().tolist()))
dist.destroy_process_group()
