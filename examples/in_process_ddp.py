"""Train with DistributedDataParallel, and keep the process when another worker or node fails.

    rdzvrun --nproc-per-node=2 --max-restarts=3 --recovery=inprocess examples/in_process_ddp.py

Kill a worker meanwhile. The others keep their process, their model and their optimizer, and give them to the worker
that replaces it. With `--recovery=process`, or under torchrun, the same script runs as any other one.
"""

from __future__ import annotations

import argparse
import os
import time

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, TensorDataset

import rdzv

SEED = 1797


def main() -> None:
    """Train until the last step, in as many rounds as it takes."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n", 1)[0])
    parser.add_argument("--steps", type=int, default=500, help="steps (500)")
    parser.add_argument("--step-delay", type=float, default=0.02, metavar="S", help="extra seconds per step (0.02)")
    options = parser.parse_args()
    torch.manual_seed(SEED)
    inputs = torch.rand(4096, 8)
    dataset = TensorDataset(inputs, inputs.sum(dim=1, keepdim=True))
    sampler = rdzv.StepSampler(dataset, global_batch=64, seed=SEED)  # the same samples in a step at each world size
    loader = DataLoader(dataset, batch_sampler=sampler)
    model = nn.Sequential(nn.Linear(8, 32), nn.ReLU(), nn.Linear(32, 1))
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    state = rdzv.State(model=model, optimizer=optimizer, step=0)
    loss = torch.zeros(())
    for world in rdzv.rounds(state):
        with world.process_group("gloo"):
            print(f"process {os.getpid()} is rank {world.rank} of {world.size} from step {state.step}", flush=True)
            # All workers have the same parameters already.
            ddp = DistributedDataParallel(model, init_sync=False)
            for step in sampler.steps(loader, start=state.step, stop=options.steps):
                with world.step(state):
                    optimizer.zero_grad()
                    for (x, y), weight in step.micro_batches(ddp):
                        loss = nn.functional.mse_loss(ddp(x), y)
                        (loss * weight).backward()
                    optimizer.step()
                time.sleep(options.step_delay)
    print(f"done after {state.step} steps, loss {loss.item():.6f}", flush=True)


if __name__ == "__main__":
    main()
