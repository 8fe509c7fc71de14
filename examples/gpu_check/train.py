"""The training of check.py: `train.py none|kill|raise|hang`. Rank 1 has this fault once, in step 8."""

import hashlib
import os
import signal
import sys
import time
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist

import rdzv

STEPS = 12
FAULTY_STEP = 8
MARK = Path("fault")  # has the time of the fault


def cause_fault(fault: str) -> None:
    MARK.write_text(repr(time.monotonic()))
    if fault == "kill":
        os.kill(os.getpid(), signal.SIGKILL)
    if fault == "raise":
        raise ValueError("a fault on purpose")
    time.sleep(3600)


def join(device: torch.device) -> None:
    """Each attempt has its own keys, because torchrun keeps those of the last one."""
    store, rank, size = next(dist.rendezvous("env://", timeout=timedelta(minutes=2)))
    store = dist.PrefixStore(os.environ["TORCHELASTIC_RESTART_COUNT"], store)
    dist.init_process_group("nccl" if device.type == "cuda" else "gloo", store=store, rank=rank, world_size=size)


def main(fault: str) -> None:
    device = torch.device("cpu")
    if torch.cuda.device_count() > 1:
        device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
        torch.cuda.set_device(device)
    join(device)
    rank = dist.get_rank()
    ones = torch.ones(1, device=device)
    dist.all_reduce(ones)
    ones.item()  # waits for the GPU
    is_restart = MARK.exists()
    if is_restart and rank == 0:
        print(f"restart took {time.monotonic() - float(MARK.read_text()):.2f} s", flush=True)

    torch.manual_seed(0)
    rows = torch.randn(STEPS, dist.get_world_size(), 16, 64)
    model = torch.nn.Sequential(torch.nn.Linear(64, 64), torch.nn.ReLU(), torch.nn.Linear(64, 1)).to(device)
    optimizer = torch.optim.AdamW(model.parameters())
    wrapped = torch.nn.parallel.DistributedDataParallel(model)
    for _, step in rdzv.batches(rdzv.State(model=model, optimizer=optimizer), range(STEPS)):
        optimizer.zero_grad()
        loss = wrapped(rows[step, rank].to(device)).square().mean()
        if step == FAULTY_STEP and rank == 1 and fault != "none" and not MARK.exists():
            cause_fault(fault)
        loss.backward()
        optimizer.step()
        loss.item()

    if rank == 0:
        weights = repr([weight.tolist() for weight in model.parameters()])
        print(f"weights {hashlib.sha256(weights.encode()).hexdigest()[:12]}", flush=True)


if __name__ == "__main__":
    main(sys.argv[1])
    dist.destroy_process_group()  # only after DDP is gone, whose destructor may deadlock if it ends the group
