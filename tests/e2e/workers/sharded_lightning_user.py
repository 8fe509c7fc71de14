"""PACKAGE FOLDER: three equal trainings with Lightning and FSDP2. One is killed, and one has an average.

The whole module is sharded, and a sharded layer counts its calls.
"""

import importlib
import os
import signal
import sys
import time
from pathlib import Path

import torch
from torch.distributed.fsdp import fully_shard

lightning, folder = importlib.import_module(sys.argv[1]), Path(sys.argv[2])


class Counting(torch.nn.Linear):
    calls = 0

    def forward(self, inputs):
        self.calls += 1
        return super().forward(inputs) * (1 + 1 / self.calls)


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.first, self.last, self.batches = Counting(4, 9), torch.nn.Linear(9, 1), 0

    def configure_model(self):
        for part in (self.first, self):
            fully_shard(part, mesh=self.device_mesh["data_parallel"])

    def forward(self, inputs):
        return self.last(self.first(inputs))

    def training_step(self, batch):
        self.batches += 1
        return self(batch).square().mean() * self.batches

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), 0.01)


class Kill(lightning.Callback):
    def on_before_optimizer_step(self, trainer, *_):
        if (trainer.global_step, trainer.global_rank, os.environ["RENDEZVOUSD_ROUND"]) == (5, 1, "1"):
            time.sleep(0.2)
            os.kill(os.getpid(), signal.SIGKILL)


class Average(lightning.Callback):
    def on_train_start(self, _, module):
        self.weights = [it.detach().clone() for it in module.parameters()]

    def on_train_batch_end(self, _, module, *__):
        for mean, it in zip(self.weights, module.parameters(), strict=True):
            mean.lerp_(it.detach(), 0.1)


for name, callbacks in {"whole": [], "killed": [Kill()], "averaged": [Average()]}.items():
    torch.manual_seed(0)
    model, loader = Model(), torch.utils.data.DataLoader(torch.randn(32, 4), 4, shuffle=True)
    lightning.Trainer(
        default_root_dir=folder / name,
        accelerator="cpu",
        devices=2,
        strategy=lightning.strategies.ModelParallelStrategy(2, 1),
        max_epochs=2,
        callbacks=callbacks,
        enable_progress_bar=False,
    ).fit(model, loader)
    weights = [it.full_tensor().tolist() for it in model.parameters()]
    if torch.distributed.get_rank() == 0:
        (folder / name / "result").write_text(repr(weights))
torch.distributed.destroy_process_group()
