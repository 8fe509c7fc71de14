"""A Lightning trainer that saves its checkpoints in `out`, and resumes from the newest complete one."""

import os

import torch
from pytorch_lightning import LightningModule, Trainer
from pytorch_lightning.callbacks import ModelCheckpoint
from torch.utils.data import DataLoader, TensorDataset

import rdzv
from rdzv.integrations.lightning import RendezvousCallback


class Model(LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = torch.nn.Sequential(torch.nn.Linear(4, 64), torch.nn.Tanh(), torch.nn.Linear(64, 1))

    def training_step(self, batch):
        x, y = batch
        return torch.nn.functional.mse_loss(self.layers(x), y)

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), lr=0.01)


torch.manual_seed(0)
inputs = torch.randn(1280, 4)
loader = DataLoader(TensorDataset(inputs, inputs.sum(dim=1, keepdim=True).sin()), batch_size=16, shuffle=True)
trainer = Trainer(
    num_nodes=int(os.environ["GROUP_WORLD_SIZE"]),
    devices=int(os.environ["LOCAL_WORLD_SIZE"]),
    max_steps=200,
    callbacks=[
        ModelCheckpoint("out", every_n_train_steps=50, monitor="step", mode="max", save_top_k=2),
        RendezvousCallback(checkpoint="out/stopped.ckpt"),
    ],
    enable_progress_bar=False,
)
trainer.fit(Model(), loader, ckpt_path=rdzv.latest_checkpoint("out"))
