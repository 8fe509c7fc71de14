"""python -m tests.support.e2e.workers.sharded_large FOLDER [WORD...]: a loop with FSDP2 and a state of about 200 MB.

With `save`, it keeps a checkpoint of steps 4, 8 and 12. After the update `at=STEP`, it waits for the order `go`.
With `kill`, the last rank dies once in step 10. With `peak`, each rank takes 600 MB for a moment in step 6, and with
`start` before it trains. With `sudden`, it holds the GIL meanwhile.
"""

import os
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import rdzv
from rdzv.rescue.worker.stores.slots import pace

HARNESS, WORDS = Path(os.environ["HARNESS_DIR"]), sys.argv[2:]
pace.FREE_S = 60.0  # each step is copied


def peak():
    dist.barrier()
    taken = b"x" * 600_000_000 if "sudden" in WORDS else torch.ones(150_000_000)
    dist.barrier()
    time.sleep(0.5)
    del taken


os.chdir(sys.argv[1])
dist.init_process_group("gloo")
rank, size = dist.get_rank(), dist.get_world_size()
if "start" in WORDS:
    peak()
torch.manual_seed(0)
model, mesh = nn.Sequential(*(nn.Linear(1024, 1024) for _ in range(16))), init_device_mesh("cpu", (size,))
for part in (*model, model):
    fully_shard(part, mesh=mesh)
optimizer = torch.optim.AdamW(model.parameters(), foreach=False)
state = rdzv.State(model=model, optimizer=optimizer)
for at, _ in rdzv.batches(state, range(12)):
    step = at + 1
    optimizer.zero_grad()
    model(torch.ones(1, 1024)).square().mean().backward()
    if step == 10 and "kill" in WORDS and rank == size - 1 and os.environ["RENDEZVOUSD_ROUND"] == "1":
        os.kill(os.getpid(), signal.SIGKILL)
    optimizer.step()
    if step == 6 and "peak" in WORDS:
        peak()
    if step % 4 == 0 and "save" in WORDS:
        found = [it for weight in model.parameters() for it in (weight, *optimizer.state[weight].values())]
        torch.save([it.to_local() for it in found if it.ndim], f"checkpoint-{step}-{rank}.pt")
    print(f"rank {rank} has made step {step}\n", end="", flush=True)
    while f"at={step}" in WORDS and not (HARNESS / "orders" / "go").exists():
        time.sleep(0.01)
dist.destroy_process_group()
