"""A short training whose nodes have two releases: `mixed.py trainer|lightning|rounds FOLDER`."""

import importlib
import os
import sys

import torch
import torch.distributed as dist

STEPS = 4
torch.manual_seed(0)
SAMPLES = [{"inputs": it, "labels": it.sum()} for it in torch.randn(64, 3)]


class Net(torch.nn.Linear):
    def __init__(self):
        super().__init__(3, 1)

    def forward(self, inputs, labels):
        return {"loss": (super().forward(inputs)[:, 0] - labels).square().mean()}


def report(step, model):
    print(f"trained {step} steps to {[it.tolist() for it in model.parameters()]}", flush=True)


def callbacks(framework, **options):
    return [importlib.import_module(f"rdzv.integrations.{framework}").RendezvousCallback(**options)]


def with_trainer(folder):
    from transformers import Trainer, TrainingArguments

    arguments = TrainingArguments(folder, use_cpu=True, max_steps=STEPS, report_to=[], disable_tqdm=True)
    trainer = Trainer(Net(), arguments, train_dataset=SAMPLES, callbacks=callbacks("transformers"))
    trainer.train()
    report(trainer.state.global_step, trainer.model)


def with_lightning(folder):
    import pytorch_lightning as lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = Net()

        def training_step(self, batch):
            return self.net(**batch)["loss"]

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0.1)

    trainer = lightning.Trainer(
        default_root_dir=folder,
        accelerator="cpu",
        strategy="ddp",
        num_nodes=int(os.environ["GROUP_WORLD_SIZE"]),
        max_steps=STEPS,
        callbacks=callbacks("lightning", checkpoint=f"{folder}/stopped.ckpt"),
        logger=False,
        enable_progress_bar=False,
    )
    trainer.fit(module := Module(), torch.utils.data.DataLoader(SAMPLES, batch_size=4))
    report(trainer.global_step, module)


def with_rounds(_):
    """Rank 1 fails once, and its replacement gets the state from a worker of the other release."""
    import rdzv

    model = Net()
    state = rdzv.State(model=model, optimizer=torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9), step=0)
    for world in rdzv.rounds(state):
        with world.process_group("gloo"):
            wrapped = torch.nn.parallel.DistributedDataParallel(model, init_sync=False)
            while state.step < STEPS:
                if (state.step, dist.get_rank(), os.environ["TORCHELASTIC_RESTART_COUNT"]) == (2, 1, "0"):
                    os._exit(3)
                with world.step(state):
                    state.optimizer.zero_grad()
                    wrapped(**torch.utils.data.default_collate(SAMPLES[dist.get_rank() :: 2]))["loss"].backward()
                    state.optimizer.step()
    report(state.step, model)


if __name__ == "__main__":
    {"trainer": with_trainer, "lightning": with_lightning, "rounds": with_rounds}[sys.argv[1]](sys.argv[2])
