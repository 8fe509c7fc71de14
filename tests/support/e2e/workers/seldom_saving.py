"""An unchanged Trainer or Lightning script that resumes by itself, and never gets to its first regular checkpoint."""

from __future__ import annotations

import os
import sys
import time
from pathlib import Path

import torch

KIND, OUT = sys.argv[1], Path(sys.argv[2])
STEPS = 10**6


def loss_of(layer, x, step):
    if os.environ["RANK"] == "0":
        print(f"size {os.environ['WORLD_SIZE']} trains step {step + 1}.", flush=True)
    time.sleep(0.02)
    return torch.nn.functional.linear(x, layer.weight).square().mean()


def with_transformers():
    from transformers import Trainer, TrainingArguments
    from transformers.trainer_utils import get_last_checkpoint

    class Model(torch.nn.Linear):
        def forward(self, x):
            return {"loss": loss_of(self, x, trainer.state.global_step)}

    arguments = TrainingArguments(
        str(OUT), max_steps=STEPS, save_steps=STEPS, use_cpu=True, report_to=[], disable_tqdm=True
    )
    trainer = Trainer(Model(3, 1, bias=False), arguments, train_dataset=[{"x": x} for x in torch.randn(1024, 3)])
    try:
        trainer.train(get_last_checkpoint(OUT))
    finally:
        (OUT / "final").touch()


def with_lightning():
    from pytorch_lightning import LightningModule, Trainer
    from pytorch_lightning.callbacks import ModelCheckpoint

    class Model(LightningModule):
        def training_step(self, x):
            return loss_of(self.layer, x, self.global_step)

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters())

    model, last = Model(), OUT / "last.ckpt"
    every = {"every_n_epochs" if "by-epoch" in sys.argv else "every_n_train_steps": STEPS}
    model.layer = torch.nn.Linear(3, 1, bias=False)
    trainer = Trainer(
        strategy="ddp", devices=1, num_nodes=int(os.environ["WORLD_SIZE"]), max_steps=STEPS, logger=False,
        callbacks=[ModelCheckpoint(OUT, **every, save_last=True)], enable_progress_bar=False,
    )  # fmt: skip
    loader = torch.utils.data.DataLoader(torch.randn(1024, 3), batch_size=8, shuffle=True)
    trainer.fit(model, loader, ckpt_path=last if last.exists() else None)


torch.manual_seed(0)  # each round has the same data
OUT.mkdir(exist_ok=True)
print(f"worker {os.getpid()} begins", flush=True)
{"transformers": with_transformers, "lightning": with_lightning}[KIND]()
