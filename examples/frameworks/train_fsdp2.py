"""Train a small transformer that is sharded with FSDP2, and resume from its last distributed checkpoint.

    rdzvrun --nproc-per-node=2 --max-restarts=3 examples/frameworks/train_fsdp2.py

torchtitan trains in this way. The checkpoint can be loaded by any number of ranks. All nodes must see its directory.
"""

from __future__ import annotations

import argparse
import os
import time
from typing import Any

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import rdzv


class Model(nn.Module):
    """Learns to repeat its input."""

    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Embedding(16, 8)
        self.layers = nn.Sequential(*(nn.TransformerEncoderLayer(8, 2, 16, batch_first=True) for _ in range(2)))
        self.output = nn.Linear(8, 16)

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        """Return the loss."""
        logits = self.output(self.layers(self.embedding(tokens)))
        return nn.functional.cross_entropy(logits.flatten(0, 1), tokens.flatten())


class Training:
    """The state of the training, as torch's distributed checkpoints save it."""

    def __init__(self, model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
        self.model, self.optimizer, self.done = model, optimizer, 0

    def state_dict(self) -> dict[str, Any]:
        model, optimizer = get_state_dict(self.model, self.optimizer)
        return {"model": model, "optimizer": optimizer, "done": self.done}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        set_state_dict(self.model, self.optimizer, model_state_dict=state["model"], optim_state_dict=state["optimizer"])
        self.done = state["done"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n", 1)[0])
    parser.add_argument("--steps", type=int, default=100, help="steps (100)")
    parser.add_argument("--checkpoints", default="fsdp2-checkpoints", help="directory for checkpoints")
    parser.add_argument("--step-delay", type=float, default=0.0, metavar="S", help="extra seconds per step (0)")
    options = parser.parse_args()

    device = "cuda" if torch.cuda.is_available() else "cpu"
    if device == "cuda":
        torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    mesh = init_device_mesh(device, (int(os.environ["WORLD_SIZE"]),))
    torch.manual_seed(0)
    model = Model().to(device)
    for layer in model.layers:
        fully_shard(layer, mesh=mesh)
    fully_shard(model, mesh=mesh)
    training = Training(model, torch.optim.AdamW(model.parameters(), lr=1e-3))
    if saved := rdzv.latest_checkpoint(options.checkpoints):
        dcp.load({"training": training}, checkpoint_id=saved)
    rank, size = dist.get_rank(), dist.get_world_size()
    print(f"rank {rank} of {size} begins after step {training.done}", flush=True)
    while training.done < options.steps:
        loss = model(torch.randint(16, (4, 16), device=device))
        loss.backward()
        training.optimizer.step()
        training.optimizer.zero_grad()
        time.sleep(options.step_delay)
        training.done += 1
        rdzv.progress(step=training.done, loss=loss)
        if training.done % 5 == 0:
            with rdzv.phase("checkpoint"):
                dcp.save({"training": training}, checkpoint_id=f"{options.checkpoints}/step-{training.done}")
    print(f"rank {rank} has made {training.done} steps", flush=True)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
