"""Train 12 steps of 8 samples with a trainer, and resume from its checkpoint: `global_batch.py TRAINER FOLDER [STOP]`.

The first run has two workers. It ends after step STOP.
"""

import os
import sys

import torch

import rdzv

trainer_name, folder, *stop = sys.argv[1:]
torch.manual_seed(0)
torch.set_default_dtype(torch.float64)
inputs = torch.randn(32, 3)
layer = torch.nn.Linear(3, 1)


def loss_of(x):
    return (layer(x) - x.sum(1, keepdim=True)).square().mean()


def with_transformers():
    from transformers import Trainer, TrainerCallback, TrainingArguments

    from rdzv.integrations.transformers import RendezvousCallback

    class Model(torch.nn.Sequential):
        def forward(self, x):
            return {"loss": loss_of(x)}

    class Stop(TrainerCallback):
        def on_save(self, args, state, control, **_):
            control.should_training_stop = [str(state.global_step)] == stop or state.global_step == 12

    arguments = TrainingArguments(
        folder, max_steps=12, save_steps=1, per_device_train_batch_size=4, learning_rate=0.1, use_cpu=True, report_to=[]
    )
    trainer = Trainer(
        Model(layer), arguments, train_dataset=[{"x": x} for x in inputs], callbacks=[RendezvousCallback(), Stop()]
    )
    trainer.train(resume_from_checkpoint=rdzv.latest_checkpoint(folder))


def with_lightning():
    from pytorch_lightning import LightningModule, Trainer
    from pytorch_lightning.callbacks import ModelCheckpoint

    from rdzv.integrations.lightning import RendezvousCallback

    class Model(LightningModule):
        def training_step(self, batch, _):
            return loss_of(batch)

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters(), lr=0.1)

    model = Model()
    model.layer = layer
    loader = torch.utils.data.DataLoader(inputs, batch_size=4, num_workers=1, persistent_workers=True)
    Trainer(
        strategy="ddp",  # which shuffles, also with one worker
        devices=int(os.environ["WORLD_SIZE"]),
        max_steps=int(stop[0]) if stop else -1,
        max_epochs=3,
        precision="64-true",
        callbacks=[RendezvousCallback(), ModelCheckpoint(folder, every_n_train_steps=1)],
        logger=False,
    ).fit(model, loader, ckpt_path=rdzv.latest_checkpoint(folder))


with_transformers() if trainer_name == "transformers" else with_lightning()
if os.environ["RANK"] == "0":
    torch.save(layer.weight.detach(), f"{folder}-weights.pt")
