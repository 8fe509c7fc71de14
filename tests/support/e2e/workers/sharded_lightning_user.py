"""PACKAGE FOLDER NAME...: equal trainings with Lightning and FSDP2, on two workers for each node.

The whole module is sharded, and a sharded layer counts its calls. `killed` fails once, and `averaged` has an average.
`noted` appends ROUND STEP DIGEST to the file `ends`, and waits after step 3 for the order `go`.
"""

import hashlib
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


class Note(lightning.Callback):
    def on_train_batch_end(self, trainer, module, *_):
        state = trainer.optimizers[0].state
        found = [it for weight in module.parameters() for it in (weight, state[weight]["exp_avg"])]
        digest = hashlib.sha256(repr([it.full_tensor().tolist() for it in found]).encode()).hexdigest()[:10]
        if trainer.is_global_zero:
            with (folder / "ends").open("a") as file:
                file.write(f"{os.environ['RENDEZVOUSD_ROUND']} {trainer.global_step} {digest}\n")
        while trainer.global_step == 3 and not (folder / "orders" / "go").exists():
            time.sleep(0.01)


size = int(os.environ["WORLD_SIZE"])
for name in sys.argv[3:]:
    torch.manual_seed(0)
    model, loader = Model(), torch.utils.data.DataLoader(torch.randn(32, 4), 4, shuffle=True)
    lightning.Trainer(
        default_root_dir=folder / name,
        accelerator="cpu",
        devices=2,
        num_nodes=size // 2,
        strategy=lightning.strategies.ModelParallelStrategy(size, 1),
        max_epochs=2,
        callbacks={"whole": [], "killed": [Kill()], "averaged": [Average()], "noted": [Note()]}[name],
        enable_progress_bar=False,
    ).fit(model, loader)
    weights = [it.full_tensor().tolist() for it in model.parameters()]
    if torch.distributed.get_rank() == 0:
        (folder / name / "result").write_text(repr(weights))
torch.distributed.destroy_process_group()
