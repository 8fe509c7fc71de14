"""Train a model that is sharded with FSDP2. The script saves no checkpoint."""

import time

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import rdzv

dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.Linear(64, 64)
fully_shard(model, mesh=init_device_mesh("cpu", (dist.get_world_size(),)))
optimizer = torch.optim.AdamW(model.parameters())

state = rdzv.State(model=model, optimizer=optimizer)
for _, step in rdzv.batches(state, range(1, 41)):
    optimizer.zero_grad()
    model(torch.rand(8, 64)).square().mean().backward()
    optimizer.step()
    if dist.get_rank() == 0:
        print(f"step {step}", flush=True)
    time.sleep(0.5)  # as if the model were large
dist.destroy_process_group()
