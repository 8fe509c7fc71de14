"""Train a small model with Hugging Face Accelerate, and resume from its last checkpoint.

    rdzvrun --nproc-per-node=2 --max-restarts=3 examples/frameworks/train_accelerate.py

All nodes must see the directory of the checkpoints.
"""

from __future__ import annotations

import argparse
import os
import time

import torch
from accelerate import Accelerator

import rdzv


class Steps:
    """The number of finished steps, which Accelerate saves with the model."""

    def __init__(self) -> None:
        self.done = 0

    def state_dict(self) -> dict[str, int]:
        return {"done": self.done}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.done = state["done"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n", 1)[0])
    parser.add_argument("--steps", type=int, default=100, help="steps (100)")
    parser.add_argument("--checkpoints", default="accelerate-checkpoints", help="directory for checkpoints")
    parser.add_argument("--step-delay", type=float, default=0.0, metavar="S", help="extra seconds per step (0)")
    options = parser.parse_args()

    # Without a GPU, each process would train alone. `accelerate launch --cpu` and ACCELERATE_USE_CPU=true do the same.
    accelerator = Accelerator(cpu=not torch.cuda.is_available())
    model, steps = torch.nn.Linear(1, 1), Steps()
    model, optimizer = accelerator.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1))
    accelerator.register_for_checkpointing(steps)
    if saved := rdzv.latest_checkpoint(options.checkpoints):
        accelerator.load_state(saved)
    rank, size = accelerator.process_index, accelerator.num_processes
    print(f"rank {rank} of {size} begins after step {steps.done}", flush=True)
    while steps.done < options.steps:
        x = torch.rand(8, 1, device=accelerator.device)
        loss = torch.nn.functional.mse_loss(model(x), 3 * x + 1)
        optimizer.zero_grad()
        accelerator.backward(loss)
        optimizer.step()
        time.sleep(options.step_delay)
        steps.done += 1
        rdzv.progress(step=steps.done, loss=loss)
        if steps.done % 5 == 0:
            with rdzv.phase("checkpoint"):
                save(accelerator, f"{options.checkpoints}/step-{steps.done}")
    print(f"rank {rank} has made {steps.done} steps", flush=True)
    accelerator.end_training()


def save(accelerator: Accelerator, path: str) -> None:
    """Save under a temporary name, because no file of Accelerate shows that all ranks have finished."""
    accelerator.save_state(f"{path}.tmp")
    accelerator.wait_for_everyone()
    if accelerator.is_main_process:
        os.rename(f"{path}.tmp", path)


if __name__ == "__main__":
    main()
