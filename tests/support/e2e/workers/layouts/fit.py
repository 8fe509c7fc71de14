"""Lightning's FSDPStrategy and DeepSpeedStrategy, on stand-in GPUs."""

import os

import pytorch_lightning as lightning
import torch

from tests.support.e2e.workers.layouts.common import STEPS, Block, Net, rows, zero_config


class Module(lightning.LightningModule):
    def __init__(self, width, faults):
        super().__init__()
        self.net, self.faults = Net(width), faults

    def training_step(self, batch, at):
        if at % 2:
            self.faults(self.global_step + 1)
        return self.net(batch)

    def validation_step(self, batch):
        self.log("loss", self.net(batch)["loss"], sync_dist=True)

    def on_save_checkpoint(self, checkpoint):
        checkpoint["note"] = 1

    def on_load_checkpoint(self, checkpoint):
        assert checkpoint["note"] == 1

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.trainer.model.parameters(), 0.01)
        return [optimizer], [{"scheduler": torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9), "interval": "step"}]


def train(words, width, faults):
    if "fsdp1" in words:
        more = {"use_orig_params": "orig" in words, "cpu_offload": "offload" in words}
        strategy = lightning.strategies.FSDPStrategy(auto_wrap_policy={Block}, **more)
    else:
        strategy = lightning.strategies.DeepSpeedStrategy(config=zero_config(words))
    trainer = lightning.Trainer(
        accelerator="cuda",
        devices=int(os.environ["LOCAL_WORLD_SIZE"]),
        num_nodes=int(os.environ["GROUP_WORLD_SIZE"]),
        strategy=strategy,
        precision="bf16-mixed",
        max_steps=STEPS,
        enable_checkpointing="fsdp1" not in words or "orig" in words,  # Lightning cannot save flat parameters
        accumulate_grad_batches=2,
        **dict.fromkeys(("logger", "enable_progress_bar", "enable_model_summary"), False),
    )
    loaders = torch.utils.data.DataLoader(rows(64), 4, shuffle=True), torch.utils.data.DataLoader(rows(8), 4)
    trainer.fit(module := Module(width, faults), *loaders)
    return [module]
