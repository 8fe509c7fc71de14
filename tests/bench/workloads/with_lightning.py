"""A small classifier with Lightning. It resumes from a checkpoint of its first epoch."""

import os

import pytorch_lightning as lightning
import step_log
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

saved = os.path.join(step_log.FOLDER, "first.ckpt")


class Classifier(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10))

    def training_step(self, batch, _):
        return nn.functional.cross_entropy(self.layers(batch[0]), batch[1])

    def on_train_batch_end(self, *_):
        step_log.step_done()

    def on_train_epoch_end(self):
        if self.current_epoch == 0:
            self.trainer.save_checkpoint(saved)

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters())


trainer = lightning.Trainer(
    accelerator="cpu",
    strategy="ddp",
    num_nodes=int(os.environ["GROUP_WORLD_SIZE"]),
    devices=int(os.environ["LOCAL_WORLD_SIZE"]),
    max_epochs=-1,
    logger=False,
    enable_checkpointing=False,
    enable_progress_bar=False,
)
loader = DataLoader(TensorDataset(torch.randn(2048, 64), torch.randint(10, (2048,))), batch_size=32)
trainer.fit(Classifier(), loader, ckpt_path=saved if os.path.exists(saved) else None)
