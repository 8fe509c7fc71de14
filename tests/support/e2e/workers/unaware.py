"""Trains, and knows nothing of rdzv. After some steps rank 1 hangs. `--compile` compiles the optimizer's step."""

from __future__ import annotations

import itertools
import sys
import time

import torch
import torch.distributed as dist

HANGS_AT = 3

dist.init_process_group("gloo")
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
update = torch.compile(lambda: optimizer.step(), backend="eager") if "--compile" in sys.argv else optimizer.step
for step in itertools.count():
    if step == HANGS_AT and dist.get_rank() == 1:
        time.sleep(10_000)
    model(torch.ones(1, 2)).sum().backward()
    for parameter in model.parameters():
        dist.all_reduce(parameter.grad)
    update()
