"""An endless training of one framework, which saves after each fifth step in its usual way. It has never heard of rdzv.

saving_frameworks.py FRAMEWORK FOLDER [CHECKPOINT]
"""

import itertools
import os
import sys
import time

import torch


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(4, 1)

    def forward(self, x):
        time.sleep(0.05)
        return {"loss": self.layer(x).square().mean()}


def trainer(folder, checkpoint):
    from transformers import Trainer, TrainingArguments

    options = TrainingArguments(folder, max_steps=10_000, save_steps=5, use_cpu=True, report_to=[], disable_tqdm=True)
    Trainer(Model(), options, train_dataset=[{"x": torch.ones(4)}] * 800).train(checkpoint)


def lightning(folder, checkpoint):
    import pytorch_lightning as pl

    class Module(pl.LightningModule, Model):
        forward = Model.forward

        def training_step(self, batch):
            return self(batch)

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters())

    saver = pl.callbacks.ModelCheckpoint(folder, every_n_train_steps=5, save_top_k=-1)
    fitter = pl.Trainer(max_steps=10_000, callbacks=[saver], logger=False, enable_progress_bar=False, accelerator="cpu")
    fitter.fit(Module(), torch.utils.data.DataLoader(torch.ones(800, 4)), ckpt_path=checkpoint)


def accelerate(folder, checkpoint):
    from accelerate import Accelerator

    accelerator, model = Accelerator(cpu=True), Model()
    model, optimizer = accelerator.prepare(model, torch.optim.Adam(model.parameters()))
    if checkpoint:
        accelerator.load_state(checkpoint)
    for step in itertools.count(int(checkpoint.rpartition("_")[2]) + 1 if checkpoint else 1):
        accelerator.backward(model(torch.ones(4))["loss"])
        optimizer.step()
        if step % 5 == 0:
            accelerator.save_state(f"{folder}/step_{step}")


def deepspeed(folder, checkpoint):
    import deepspeed

    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # its build takes minutes
    torch.distributed.init_process_group("gloo")
    model, config = Model(), {"train_micro_batch_size_per_gpu": 1, "zero_optimization": {"stage": 2}}
    engine, *_ = deepspeed.initialize(model=model, optimizer=torch.optim.Adam(model.parameters()), config=config)
    if checkpoint:
        engine.load_checkpoint(*os.path.split(checkpoint))
    while True:
        engine.backward(engine(torch.ones(1, 4))["loss"])
        engine.step()
        if engine.global_steps % 5 == 0:
            engine.save_checkpoint(folder)


if __name__ == "__main__":
    globals()[sys.argv[1]](sys.argv[2], sys.argv[3] if sys.argv[3:] else None)
