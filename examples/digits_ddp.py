"""Learn handwritten digits with DistributedDataParallel, save a checkpoint after every epoch, and resume from it.

It runs under both launchers:

    torchrun --nproc-per-node=2 examples/digits_ddp.py --checkpoint /tmp/digits.pt
    rdzvrun  --nproc-per-node=2 examples/digits_ddp.py --checkpoint /tmp/digits.pt

If a worker dies, the launcher restarts all of them. They continue after the last saved epoch, even if their number has
changed. `rdzv.StepSampler` gives each step the same samples at each number. With `rdzvrun --rescue` they continue after
the last finished step.
"""

from __future__ import annotations

import argparse
import math
import os
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from sklearn.datasets import load_digits
from sklearn.model_selection import train_test_split
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, TensorDataset

import rdzv

GLOBAL_BATCH = 64  # samples per step over all ranks, so that the training does not depend on the size of the world
SEED = 1797  # for the weights, the split and the order of the samples


@dataclass
class Training:
    """The state that a checkpoint saves and restores."""

    model: nn.Module
    optimizer: torch.optim.Optimizer
    step: int = 0  # the number of finished ones

    def snapshot(self) -> dict[str, Any]:
        """Return the state for `restore`."""
        return {"step": self.step, "model": self.model.state_dict(), "optimizer": self.optimizer.state_dict()}

    def restore(self, snapshot: dict[str, Any]) -> None:
        """Restore a saved state."""
        self.step = snapshot["step"]
        self.model.load_state_dict(snapshot["model"])
        self.optimizer.load_state_dict(snapshot["optimizer"])


def digits() -> tuple[TensorDataset, TensorDataset]:
    """Return the 1,797 images of 8 x 8 pixels of scikit-learn, split into training and held-out images."""
    pixels, labels = load_digits(return_X_y=True)
    parts = train_test_split(pixels / 16, labels, test_size=0.2, random_state=SEED, stratify=labels)
    train_x, test_x, train_y, test_y = (torch.as_tensor(part) for part in parts)
    return TensorDataset(train_x.float(), train_y), TensorDataset(test_x.float(), test_y)


def save(training: Training, path: Path) -> None:
    """Replace the checkpoint atomically. If this process is killed, the old or the new checkpoint is complete."""
    path.parent.mkdir(parents=True, exist_ok=True)
    unfinished = path.with_name(f"{path.name}.{os.getpid()}.tmp")
    with unfinished.open("wb") as file:
        torch.save(training.snapshot(), file)
        file.flush()
        os.fsync(file.fileno())
    os.replace(unfinished, path)
    directory = os.open(path.parent, os.O_RDONLY)  # the new name must be on the disk too
    try:
        os.fsync(directory)
    finally:
        os.close(directory)


def resume(training: Training, path: Path, device: torch.device) -> None:
    """Load the newest checkpoint that any rank can see, on all ranks.

    A rank on a new host may see no checkpoint, or an old one. So all ranks compare theirs, and the one with the most
    steps sends its state to the others.
    """
    found = torch.load(path, map_location="cpu", weights_only=True) if path.exists() else None
    mine = torch.tensor([found["step"] if found else 0], device=device)
    everyones = [torch.zeros_like(mine) for _ in range(dist.get_world_size())]
    dist.all_gather(everyones, mine)
    done = [int(step.item()) for step in everyones]
    if max(done) == 0:
        return
    source = done.index(max(done))
    parcel = [found if dist.get_rank() == source else None]
    dist.broadcast_object_list(parcel, src=source, device=device)
    assert parcel[0] is not None
    training.restore(parcel[0])


def steps_per_epoch(images: TensorDataset) -> int:
    return math.ceil(len(images) / GLOBAL_BATCH)


def train_epoch(ddp: nn.Module, training: Training, images: TensorDataset, options: argparse.Namespace) -> float:
    """Train to the end of the present epoch. Return the mean loss over all ranks."""
    device = next(ddp.parameters()).device
    total = torch.zeros(1, device=device)
    epoch, done = divmod(training.step, steps_per_epoch(images))
    sampler = rdzv.StepSampler(images, GLOBAL_BATCH, epochs=1, seed=SEED + epoch)
    for step in sampler.steps(DataLoader(images, batch_sampler=sampler), done):
        training.optimizer.zero_grad()
        for (pixels, labels), weight in step.micro_batches(ddp):
            loss = nn.functional.cross_entropy(ddp(pixels.to(device)), labels.to(device)) * weight
            loss.backward()
            total += loss.detach()
        training.optimizer.step()
        training.step += 1
        rdzv.rescue_point(options.checkpoint, model=training.model, optimizer=training.optimizer, step=training.step)
        if options.step_log is not None:
            with options.step_log.open("a") as log:
                log.write(f"{os.environ.get('RENDEZVOUSD_ROUND', 0)} {training.step}\n")
        time.sleep(options.step_delay)
    dist.all_reduce(total)
    return float(total.item() / (steps_per_epoch(images) - done) / dist.get_world_size())


def accuracy(model: nn.Module, held_out: TensorDataset, device: torch.device) -> float:
    """Return the share of held-out digits that are recognised, from 0 to 1."""
    pixels, labels = held_out.tensors
    with torch.no_grad():
        guesses: Tensor = model(pixels.to(device)).argmax(dim=1).cpu()
    return float((guesses == labels).float().mean().item())


def train(options: argparse.Namespace, device: torch.device) -> None:
    """Train until the last epoch, starting after the last saved step."""
    rank, world = dist.get_rank(), dist.get_world_size()
    torch.manual_seed(SEED)
    model = nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10)).to(device)
    training = Training(model, torch.optim.Adam(model.parameters(), lr=3e-3))
    resume(training, options.checkpoint, device)
    ddp = DistributedDataParallel(model, device_ids=[device.index] if device.type == "cuda" else None)

    learn, held_out = digits()
    first = training.step // steps_per_epoch(learn)
    if rank == 0:
        print(f"world of {world}: training from epoch {first + 1}, after step {training.step}", flush=True)
    for epoch in range(first, options.epochs):
        loss = train_epoch(ddp, training, learn, options)
        if rank == 0:
            save(training, options.checkpoint)
            print(f"epoch {epoch + 1}/{options.epochs}: loss {loss:.4f}, world of {world}", flush=True)
        if options.stop_file is not None:
            seen = torch.tensor([int(options.stop_file.exists())], device=device)
            dist.all_reduce(seen)  # all ranks must end after the same epoch
            if seen.item():
                break
    if rank == 0:
        print(f"accuracy on {len(held_out)} held-out digits: {accuracy(model, held_out, device):.4f}", flush=True)
    dist.barrier()  # rank 0 is still computing, and an early exit would look like a failure


def main() -> None:
    """Read the options, join the process group, and train."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n", 1)[0])
    parser.add_argument("--epochs", type=int, default=20, help="epochs (20)")
    parser.add_argument("--checkpoint", type=Path, default=Path("digits.pt"), help="file to save to and resume from")
    parser.add_argument("--step-delay", type=float, default=0.0, metavar="S", help="extra seconds per step (0)")
    parser.add_argument("--stop-file", type=Path, metavar="FILE", help="end early when this file exists")
    parser.add_argument("--step-log", type=Path, metavar="FILE", help="each rank appends its round and its step")
    options = parser.parse_args()
    if torch.cuda.is_available():
        device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
        torch.cuda.set_device(device)
        dist.init_process_group("nccl")
    else:
        device = torch.device("cpu")
        dist.init_process_group("gloo")
    train(options, device)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
