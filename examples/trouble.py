"""A plain DDP script in which the data of rank 1 goes wrong. The argument says how. It needs only torch.

    rdzvrun --nproc-per-node=2 --max-restarts=1 examples/trouble.py crash
    rdzvrun --nproc-per-node=2 --max-restarts=1 --hang-timeout=10 examples/trouble.py hang
    rdzvrun --nproc-per-node=2 examples/trouble.py slow

The crash and the hang come only in the first round. The slow job takes over a minute: run `rdzvctl profile` beside it.
"""

import os
import sys
import time

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, Dataset

trouble = sys.argv[1] if os.environ["RANK"] == "1" and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0" else ""


def read_sample(index: int) -> torch.Tensor:
    if trouble == "crash" and index == 80:
        raise ValueError(f"sample {index} is corrupt")
    if trouble == "hang" and index == 80:
        time.sleep(1_000_000)  # as if a file server did not answer
    if trouble == "slow":
        time.sleep(0.1)
    return torch.rand(4)


class Samples(Dataset[torch.Tensor]):
    def __len__(self) -> int:
        return 800

    def __getitem__(self, index: int) -> torch.Tensor:
        return read_sample(index)


dist.init_process_group("gloo")
model = DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for step, batch in enumerate(DataLoader(Samples(), batch_size=4)):
    optimizer.zero_grad()
    model(batch).square().mean().backward()
    optimizer.step()
    if step % 50 == 0 and dist.get_rank() == 0:
        print(f"step {step}", flush=True)
dist.destroy_process_group()
