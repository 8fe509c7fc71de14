"""The training of the calm month: DDP whose steps mostly sleep, with a save and a loader that are slow on order.

With the argument `rescued` it has the loop of --rescue. Otherwise it resumes at the last step that rank 0 has noted.
"""

import itertools
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

FOLDER = Path(os.environ["CALM_FOLDER"])
GPU_S = 1.0
STEPS_MAX = 100_000
BYTES_PER_S = 1 << 16


def ordered_s(name):
    """Return the seconds of this host's order, once. 0: there is none."""
    order = FOLDER / "disk" / name
    if not order.is_symlink():
        return 0
    seconds = int(order.readlink().name)
    order.unlink()
    return seconds


class SlowFile:
    def __init__(self, file):
        self._file = file

    def write(self, data):
        for start in range(0, len(data), BYTES_PER_S):
            time.sleep(self._file.write(data[start : start + BYTES_PER_S]) / BYTES_PER_S)
        return len(data)

    def flush(self):
        self._file.flush()


def save(seconds):
    with open("last.pt", "wb", buffering=0) as file:
        torch.save(torch.zeros(seconds * BYTES_PER_S, dtype=torch.uint8), SlowFile(file))


def load_batch():
    with open("/dev/zero", "rb", buffering=0) as shard:
        for _ in range(ordered_s("load")):
            shard.read(BYTES_PER_S)
            time.sleep(1)
    return torch.ones(4)


def train(step):
    """Make one step, and return whether the job has been ordered to end."""
    time.sleep(GPU_S)
    optimizer.zero_grad()
    loss = model(load_batch()).square().sum()
    loss.backward()
    optimizer.step()
    if seconds := ordered_s("save"):
        save(seconds)
    ends = torch.tensor(int((FOLDER / "shared/end").exists()))
    dist.all_reduce(ends)
    if dist.get_rank() == 0:
        (FOLDER / f"shared/step-{step}").touch()
        print(f"step: {step} loss: {loss.item():.4f}", flush=True)
    return bool(ends)


print("a worker starts", flush=True)
dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.Adam(model.parameters())
if "rescued" in sys.argv:
    import rdzv

    for _, step in rdzv.batches(rdzv.State(model=model, optimizer=optimizer), range(1, STEPS_MAX)):
        if train(step):
            break
else:
    for step in itertools.count(1 + len(list(FOLDER.glob("shared/step-*")))):
        if train(step):
            break
dist.destroy_process_group()
