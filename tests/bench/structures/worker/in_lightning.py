"""A cell in Lightning."""

import os

import pytorch_lightning as pl
import torch
from torch.utils.data import DataLoader

from tests.bench.structures.worker import marks
from tests.bench.structures.worker.data import collate
from tests.bench.structures.worker.logs import Log


class Module(pl.LightningModule):
    def __init__(self, cell, model):
        super().__init__()
        self.model, self.history = model, Log(cell)

    def on_train_epoch_start(self):
        marks.mark("epoch")

    def training_step(self, batch, _):
        loss = self.model(**batch)["loss"]
        self.history.add(loss)
        return loss

    def configure_optimizers(self):
        return torch.optim.AdamW([it for it in self.parameters() if it.requires_grad], 1e-4, fused=True)


class Data(pl.LightningDataModule):
    def __init__(self, cell, data):
        super().__init__()
        self.cell, self.data = cell, data

    def train_dataloader(self):
        return DataLoader(self.data, self.cell.batch, shuffle=True, num_workers=self.cell.loaders, collate_fn=collate)


def train(cell, model, data, folder):
    marks.begin(cell)
    trainer = pl.Trainer(
        default_root_dir=folder,
        max_epochs=cell.epochs,
        limit_train_batches=cell.steps,
        accelerator="cpu",
        devices=int(os.environ["WORLD_SIZE"]),
        strategy="ddp",
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    trainer.fit(Module(cell, model), datamodule=Data(cell, data))
