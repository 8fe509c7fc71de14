"""Trains with Lightning: 6 batches, an evaluation, and checkpoints."""

from __future__ import annotations

import sys

import torch
from pytorch_lightning import LightningModule, Trainer
from pytorch_lightning.callbacks import ModelCheckpoint

import rdzv
from rdzv.integrations.lightning import RendezvousCallback


class Model(LightningModule):  # type: ignore[misc]
    def __init__(self) -> None:
        super().__init__()
        self.layer = torch.nn.Linear(2, 1)

    def training_step(self, batch: torch.Tensor, _: int) -> torch.Tensor:
        print(f"trains {batch[0, 0]:.0f}")
        return self.layer(batch).sum()

    def validation_step(self, batch: torch.Tensor, _: int) -> None:
        self.layer(batch)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=0.01)


data = torch.utils.data.DataLoader(torch.arange(24.0).view(12, 2), batch_size=2)
callbacks = [
    RendezvousCallback(checkpoint=f"{sys.argv[1]}/stopped.ckpt"),
    ModelCheckpoint(dirpath=sys.argv[1], every_n_train_steps=2, save_top_k=-1),
]
trainer = Trainer(
    max_epochs=1,
    min_epochs=1,
    accumulate_grad_batches=3 if sys.argv[1].endswith("particular") else 1,
    accelerator="cpu",
    callbacks=callbacks,
    logger=False,
    enable_progress_bar=False,
    default_root_dir=sys.argv[1],
)
trainer.fit(Model(), data, data, ckpt_path=rdzv.latest_checkpoint(sys.argv[1]))
print("goes on after its training")
