"""Lightning with a URL as its root folder. Rank 1 is killed once, in step 7 of 12."""

import os
import signal
import sys

import pytorch_lightning as pl
import torch


class Module(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(4, 1)

    def training_step(self, batch):
        if (self.global_step, self.global_rank, os.environ["TORCHELASTIC_RESTART_COUNT"]) == (6, 1, "0"):
            os.kill(os.getpid(), signal.SIGKILL)
        return self.layer(batch).square().mean()

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters())


os.chdir(sys.argv[1])
torch.manual_seed(0)
options = {"accelerator": "cpu", "devices": 2, "strategy": "ddp", "logger": False, "enable_progress_bar": False}
trainer = pl.Trainer(default_root_dir="memory://bucket/run", max_epochs=3, **options)
trainer.fit(Module(), torch.utils.data.DataLoader(torch.rand(16, 4), batch_size=2))
