"""Stop between two steps when the scheduler wants this host back, and continue with the next step later.

    rdzvrun --nproc-per-node=2 --drain-grace=60 examples/stop_and_resume.py --checkpoint /tmp/line.pt

Send SIGTERM to `rdzvrun`, and start the same command again. No step is lost or done twice: `rdzv.should_stop()` becomes
True at the same step on all workers.
"""

from __future__ import annotations

import argparse
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import rdzv


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--checkpoint", type=Path, required=True)
    parser.add_argument("--steps", type=int, default=20_000)
    options = parser.parse_args()

    dist.init_process_group("gloo")
    model = nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    first = 0
    if saved := rdzv.latest_checkpoint(options.checkpoint):
        first, weights = torch.load(saved)
        model.load_state_dict(weights)
    print(f"rank {dist.get_rank()} begins with step {first}", flush=True)

    ddp = DistributedDataParallel(model)
    for step in range(first, options.steps):
        if rdzv.should_stop():
            if dist.get_rank() == 0:
                save((step, model.state_dict()), options.checkpoint)
            print(f"rank {dist.get_rank()} stops before step {step}", flush=True)
            rdzv.leave()
        x = torch.rand(32, 1)
        loss = nn.functional.mse_loss(ddp(x), 3 * x + 1)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        rdzv.progress(step=step, loss=loss)
    if dist.get_rank() == 0:
        print(f"y = {model.weight.item():.2f} x + {model.bias.item():.2f}", flush=True)


def save(state: object, path: Path) -> None:
    """Replace the checkpoint atomically."""
    with rdzv.publish(path) as temporary:
        torch.save(state, temporary)


main()
