"""A loop with FSDP2 on one thread: LAYERS ROWS STEPS EVENTS. It writes costs.json beside that file, and trains on.

Steps with and without a copy alternate, so that a drift of the machine meets both.
"""

import itertools
import json
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard

import rdzv
from rdzv.rescue.worker.stores.slots import copier, plan, writes

(LAYERS, ROWS, STEPS), FOLDER, WARM = map(int, sys.argv[1:4]), Path(sys.argv[4]).parent, 8
costs, copied, begun = {"with": [], "without": [], "gb_an_hour": []}, set(), []
stock_rest, stock_fill = writes.Writes.rest, copier.Copier.copy


def rest(self, label, took_s, **named):
    stock_rest(self, label, took_s, **named)
    costs["gb_an_hour"].append(label.snapshot_bytes / 1e9 * 3600 / max(took_s, self.rest_s))


def fill(self, *more):
    copied.add(more[-1].name.step)
    return stock_fill(self, *more)


writes.Writes.rest, copier.Copier.copy, plan.Plan.interval = rest, fill, 2
(FOLDER / "work").mkdir()
os.chdir(FOLDER / "work")
torch.set_num_threads(1)
dist.init_process_group("gloo")
model = torch.nn.Sequential(*(torch.nn.Linear(1024, 1024) for _ in range(LAYERS)))
fully_shard(model, mesh=dist.init_device_mesh("cpu", (1,)))
optimizer, inputs = torch.optim.AdamW(model.parameters(), lr=1e-6), torch.randn(ROWS, 1024)
for step, _ in rdzv.batches(rdzv.State(model=model, optimizer=optimizer), range(100_000)):
    optimizer.zero_grad()
    (model(inputs) - inputs).square().mean().backward()
    optimizer.step()
    begun.append(time.perf_counter())  # the next step, with the copy of this one
    if step == WARM + STEPS:
        for at, (before, after) in list(enumerate(itertools.pairwise(begun), 1))[WARM:]:
            costs["with" if at in copied else "without"].append(1000 * (after - before))
        (FOLDER / "costs.new").write_text(json.dumps(costs))
        (FOLDER / "costs.new").rename(FOLDER / "costs.json")
