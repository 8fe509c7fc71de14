"""Learn handwritten digits with DistributedDataParallel. The script saves no checkpoint, and has no code to resume.

    rdzvrun --rescue --nproc-per-node=2 --max-restarts=3 examples/digits.py

Four lines differ from a plain loop, and each has a comment. With them, the job continues at its batch after a failure,
even if the number of workers has changed.
"""

import argparse
import time
from pathlib import Path

import torch
import torch.distributed as dist
from sklearn.datasets import load_digits
from sklearn.model_selection import train_test_split
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import rdzv  # line 1

GLOBAL_BATCH = 64  # samples per step over all ranks
SEED = 1797

parser = argparse.ArgumentParser(description=__doc__.split("\n", 1)[0])
parser.add_argument("--epochs", type=int, default=20, help="epochs (20)")
parser.add_argument("--step-delay", type=float, default=0.0, metavar="S", help="extra seconds per step (0)")
parser.add_argument("--stop-file", type=Path, metavar="FILE", help="end early when this file exists")
options = parser.parse_args()

dist.init_process_group("gloo")
rank, world = dist.get_rank(), dist.get_world_size()
torch.manual_seed(SEED)
images, digits = load_digits(return_X_y=True)
parts = train_test_split((images / 16).astype("float32"), digits, test_size=0.2, random_state=SEED, stratify=digits)
train_x, test_x, train_y, test_y = map(torch.as_tensor, parts)
dataset = TensorDataset(train_x, train_y)
sampler = DistributedSampler(dataset, seed=SEED)
loader = DataLoader(dataset, batch_size=GLOBAL_BATCH // world, sampler=sampler)
model = nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10))
optimizer = torch.optim.Adam(model.parameters(), lr=3e-3)
ddp = DistributedDataParallel(model)
if rank == 0:
    print(f"world of {world}: ready to train", flush=True)

state = rdzv.State(model=model, optimizer=optimizer)  # line 2
for epoch in rdzv.epochs(state, range(options.epochs)):  # line 3, for range(options.epochs)
    sampler.set_epoch(epoch)
    for _, (x, y) in rdzv.batches(state, loader):  # line 4, for enumerate(loader)
        optimizer.zero_grad()
        nn.functional.cross_entropy(ddp(x), y).backward()
        optimizer.step()
        time.sleep(options.step_delay)

    with torch.no_grad():
        accuracy = (model(test_x).argmax(dim=1) == test_y).float().mean().item()
    if rank == 0:
        print(f"epoch {epoch + 1}/{options.epochs}: accuracy {accuracy:.4f}, world of {world}", flush=True)
    stops = torch.tensor(int(options.stop_file is not None and options.stop_file.exists()))
    dist.all_reduce(stops)  # all ranks must end after the same epoch
    if stops.item():
        break

if rank == 0:
    print(f"accuracy on {len(test_y)} held-out digits: {accuracy:.4f}", flush=True)
dist.destroy_process_group()
