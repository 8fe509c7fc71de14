"""Train with Lightning and Transformers, each with a timed callback and a log: FOLDER BACKENDS.

The group is gloo's, and only reports these backends.
"""

import os
import sys
import time
from datetime import timedelta

import pytorch_lightning as lightning
import torch
import torch.distributed as dist
import transformers

os.chdir(sys.argv[1])
dist.get_backend_config = lambda *_: sys.argv[2]
SAMPLES = [{"inputs": torch.ones(4)}] * 12


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(4, 1)
        self.saved_at = 0.0

    def forward(self, inputs):
        return {"loss": self.layer(inputs).square().mean()}

    def training_step(self, batch):
        if time.monotonic() - self.saved_at > 0:
            self.saved_at = time.monotonic()
        self.log_dict(result := self(**batch))
        return result

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.01)


class Rows(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        print(state.global_step, file=rows)


saver = lightning.callbacks.ModelCheckpoint(train_time_interval=timedelta(hours=1))
fit = lightning.Trainer(devices=2, max_epochs=1, max_time="01:00:00:00", log_every_n_steps=1, callbacks=[saver])
fit.fit(Model(), torch.utils.data.DataLoader(SAMPLES))
arguments = transformers.TrainingArguments("out", use_cpu=True, max_steps=6, per_device_train_batch_size=1)
model = type("Plain", (torch.nn.Module,), {"forward": Model.forward})()
model.layer = torch.nn.Linear(4, 1)
with open(f"rows-{dist.get_rank()}.csv", "w") as rows:
    trained = transformers.Trainer(model, arguments, train_dataset=SAMPLES, callbacks=[Rows()]).train()
print(f"made {fit.global_step} and {trained.global_step} steps")
