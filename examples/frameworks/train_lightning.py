"""Train a small model with PyTorch Lightning, and resume from its last checkpoint.

    rdzvrun --nproc-per-node=2 --max-restarts=3 examples/frameworks/train_lightning.py

All nodes must see the directory of the checkpoints.
"""

from __future__ import annotations

import argparse
import os
import time

import torch
from pytorch_lightning import LightningModule, Trainer
from pytorch_lightning.callbacks import ModelCheckpoint

import rdzv
from rdzv.integrations.lightning import RendezvousCallback


class Line(LightningModule):
    """Learns y = 3x + 1."""

    def __init__(self, step_delay_s: float) -> None:
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)
        self.step_delay_s = step_delay_s

    def training_step(self, batch: list[torch.Tensor], _: int) -> torch.Tensor:
        time.sleep(self.step_delay_s)
        x, y = batch
        return torch.nn.functional.mse_loss(self.layer(x), y)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=0.1)

    def on_train_start(self) -> None:
        rank, steps = self.global_rank, self.trainer.global_step
        print(f"rank {rank} of {self.trainer.world_size} begins after step {steps}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n", 1)[0])
    parser.add_argument("--steps", type=int, default=100, help="steps (100)")
    parser.add_argument("--checkpoints", default="lightning-checkpoints", help="directory for checkpoints")
    parser.add_argument("--step-delay", type=float, default=0.0, metavar="S", help="extra seconds per step (0)")
    options = parser.parse_args()

    x = torch.linspace(-1, 1, 256).unsqueeze(1)
    data = torch.utils.data.TensorDataset(x, 3 * x + 1)
    trainer = Trainer(
        # The launcher knows these numbers, which change if nodes join or leave.
        num_nodes=int(os.environ["GROUP_WORLD_SIZE"]),
        devices=int(os.environ["LOCAL_WORLD_SIZE"]),
        accelerator="auto",
        max_steps=options.steps,
        callbacks=[
            ModelCheckpoint(dirpath=options.checkpoints, every_n_train_steps=5),
            RendezvousCallback(checkpoint=os.path.join(options.checkpoints, "stopped.ckpt")),
        ],
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    saved = rdzv.latest_checkpoint(options.checkpoints)
    trainer.fit(Line(options.step_delay), torch.utils.data.DataLoader(data, batch_size=8), ckpt_path=saved)
    print(f"rank {trainer.global_rank} has made {trainer.global_step} steps", flush=True)


if __name__ == "__main__":
    main()
