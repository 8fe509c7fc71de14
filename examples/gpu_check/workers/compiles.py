"""A compiled model with Triton's kernels. It marks what it has had to compile and to tune."""

import time

import common
import torch
from torch._dynamo.utils import counters

device = common.choose_device()
model = torch.nn.Sequential(torch.nn.Linear(1024, 4096), torch.nn.GELU(), torch.nn.LayerNorm(4096)).to(device)
optimizer = torch.optim.AdamW(model.parameters())
compiled = torch.compile(model)
inputs = torch.randn(2048, 1024, device=device)
began_at = time.monotonic()
for step in range(6):
    optimizer.zero_grad()
    loss = compiled(inputs).square().mean()
    loss.backward()
    optimizer.step()
    loss.item()
    if step == 0:
        common.mark("first step", time.monotonic() - began_at)
    time.sleep(0.3)
common.mark("compiled graphs", counters["inductor"]["fxgraph_cache_miss"])
