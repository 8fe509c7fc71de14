"""A loop with its own checkpoints. Its arguments are words that plant faults in its resume, or choose its habits."""

import os
import sys
import threading
from copy import deepcopy

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, Dataset, DistributedSampler

BATCHES, EPOCHS, PATH = 8, 4, "out/checkpoint.pt"


class Rows(Dataset):
    def __init__(self, count, is_noisy):
        self.rows, self.is_noisy = torch.randn(count, 4, generator=torch.Generator().manual_seed(1)), is_noisy

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        return self.rows[index] + (torch.rand(4) / 10 if self.is_noisy else 0)


def resume(words, model, optimizer, scheduler, rank):
    """Return the steps that are done."""
    path = "elsewhere.pt" if "elsewhere" in words else PATH
    if "never-loads" in words or not os.path.exists(PATH):
        return 0
    try:
        saved = torch.load(path, weights_only=True)
    except Exception:
        if "swallows" in words or "elsewhere" in words:
            return 0
        raise
    lost = "3." if "head" in words else "1.running" if "buffers" in words else "none"
    model.load_state_dict({name: it for name, it in saved["model"].items() if not name.startswith(lost)}, strict=False)
    if "moments" in words or (rank and "moments-of-rank-0" in words):
        saved["optimizer"]["state"] = {}
    optimizer.load_state_dict(saved["optimizer"])
    if "scheduler" not in words:
        scheduler.load_state_dict(saved["scheduler"])
    if "random" not in words:
        torch.set_rng_state(saved["random"])
    return 0 if "position" in words else saved["step"] - ("off-by-one" in words)


def save(words, **state):
    os.makedirs("out", exist_ok=True)
    state |= {"arguments": Rows(1, False)} if "unloadable" in words else {}
    if "thread" in words:
        threading.Thread(target=torch.save, args=(deepcopy(state), PATH)).start()
    else:
        torch.save(state, PATH)


def batches_of(words, loader, rows, epoch, skipped):
    if "drawn" in words:
        return (rows.rows[torch.randint(len(rows), (4,))] for _ in range(skipped, BATCHES))
    if hasattr(loader.sampler, "set_epoch"):
        loader.sampler.set_epoch(0 if "epoch" in words and skipped else epoch)
    # Without a generator of its own, each iteration draws a seed.
    return (it for at, it in enumerate(loader) if at >= skipped or "no-skip" in words)


def train(words):
    rank, size = (dist.get_rank(), dist.get_world_size()) if dist.is_initialized() else (0, 1)
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(0.5 * ("dropout" in words)), nn.Linear(8, 1))
    trained = nn.parallel.DistributedDataParallel(model) if size > 1 else model
    trained = torch.compile(lambda rows: model(rows), backend="eager") if "compiled" in words else trained
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda at: 0.9 ** (at // 20 if "slow" in words else at))
    rows = Rows(4 * BATCHES * size, "noisy" in words)
    sampler = None if "shuffle" in words else DistributedSampler(rows, size, rank, shuffle="in-order" not in words)
    generator = None if "shuffle" in words else torch.Generator()
    loader = DataLoader(rows, 4, "shuffle" in words, sampler, num_workers=2 * ("workers" in words), generator=generator)
    every = next((int(it) for it in words if it.isdigit()), 11)
    step, weight = resume(words, model, optimizer, scheduler, rank), 1.0
    for epoch in range(step // BATCHES, EPOCHS):
        for batch in batches_of(words, loader, rows, epoch, step % BATCHES):
            (weight * trained(batch).square().mean()).backward()
            optimizer.step()
            optimizer.zero_grad()
            scheduler.step()
            step, weight = step + 1, weight * (0.9 if "weighted" in words else 1)
            if step % every == 0 and rank == 0:
                parts = {"model": model, "optimizer": optimizer, "scheduler": scheduler}
                save(words, step=step, random=torch.get_rng_state(), **{k: it.state_dict() for k, it in parts.items()})


if __name__ == "__main__":
    if int(os.environ["WORLD_SIZE"]) > 1:
        dist.init_process_group("gloo")
    train(sys.argv[1:])
