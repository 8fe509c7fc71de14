"""Loops without a fault that look as if they had one: healthy.py WHAT [kill]. Each rank prints its weights.

rollback   step 5 has a NaN, and the script restores its last weights
sweep      the second of three learning rates diverges
written    rank 1 changes a weight of DDP between two updates
expert     each rank has its own layer, and only that of rank 1 gets data
sparse     an embedding has sparse gradients. With `kill`, rank 1 dies in step 7
"""

import copy
import os
import sys
import time
import zlib

import torch
import torch.distributed as dist
from torch import nn

import rdzv

WHAT, RANK = sys.argv[1], int(os.environ["RANK"])


def train(rate):
    torch.manual_seed(0)
    shared = nn.Sequential(nn.Embedding(8, 4, sparse=WHAT == "sparse"), nn.Linear(4, 1))
    model, ddp = nn.ModuleList([shared, expert := nn.Linear(4, 1)]), nn.parallel.DistributedDataParallel(shared)
    optimizer = torch.optim.SGD(model.parameters(), rate, weight_decay=0.1 * (WHAT == "expert"))
    good = copy.deepcopy(model.state_dict())
    for _, step in rdzv.batches(rdzv.State(model=model, optimizer=optimizer), range(1, 41)):
        optimizer.zero_grad()
        loss = (ddp(torch.tensor([step % 8, RANK])) - 1).square().sum()
        loss += expert(torch.ones(4)).sum() * (WHAT == "expert" and RANK == 1 and step > 6)
        (loss * (torch.nan if (WHAT, step) == ("rollback", 5) else 1)).backward()
        if (sys.argv[-1], step, RANK, os.environ["RENDEZVOUSD_ROUND"]) == ("kill", 7, 1, "1"):
            os.kill(os.getpid(), 9)
        optimizer.step()
        if (WHAT, RANK, step) == ("written", 1, 7):
            with torch.no_grad():
                shared[1].bias += 1e-3
        if WHAT == "rollback" and all(it.isfinite().all() for it in model.parameters()):
            good = copy.deepcopy(model.state_dict())
        elif WHAT == "rollback":
            model.load_state_dict(good)
        time.sleep(0.02)
    return zlib.crc32(repr([it.tolist() for it in model.parameters()]).encode())


dist.init_process_group("gloo")
print(f"weights of rank {RANK}:", [train(it) for it in ((0.01, 1000.0, 0.02) if WHAT == "sweep" else (0.01,))])
dist.destroy_process_group()
