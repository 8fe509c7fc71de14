"""Drains a training of Lightning after each step in turn, and compares it with one without a drain.

It also resumes a checkpoint that was written without the callback.

Arguments: DIRECTORY, and how many of OPTIONS are tried.
"""

import itertools
import logging.handlers
import os
import sys
import warnings
from pathlib import Path

import torch
from pytorch_lightning import LightningModule, Trainer
from pytorch_lightning.callbacks import EarlyStopping, ModelCheckpoint

import rdzv
from rdzv.api import stopping
from rdzv.integrations.lightning import RendezvousCallback
from rdzv.node.launcher.watch.pages import WorkerPage
from rdzv.page import mine
from rdzv.page.layout import PATH, Word

OPTIONS = [
    {"max_epochs": 3, "val_check_interval": 2},
    {"max_epochs": 4},
    {"max_steps": 11, "val_check_interval": 3, "check_val_every_n_epoch": None},
    {"max_epochs": 9, "accumulate_grad_batches": 2},  # stops early
]


class Model(LightningModule):
    def __init__(self, events, interval):
        super().__init__()
        self.weight, self.events, self.interval = torch.nn.Parameter(torch.ones(())), events, interval
        self.register_buffer("average", torch.zeros(()))
        self.losses = []

    def training_step(self, batch, _):
        self.losses.append(batch)
        self.events.append((self.global_step, int(batch), self.optimizers().param_groups[0]["lr"]))
        return self.weight.square()

    def on_train_batch_end(self, *_):
        self.average.lerp_(self.weight.detach(), 0.5)

    def on_train_epoch_end(self):
        self.events.append(("end of epoch", self.current_epoch, self.trainer.should_stop or int(self.losses[-1])))
        self.losses.clear()

    def validation_step(self, *_):
        self.events.append(("validation", self.global_step))
        self.log("loss", abs(self.global_step - 4.25))

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), lr=0.1)
        plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=0, factor=0.5)
        schedule = {"scheduler": plateau, "monitor": "loss", "interval": self.interval, "strict": False}
        return {"optimizer": optimizer, "lr_scheduler": schedule}


def fit(folder, options, events, calls):
    os.environ[PATH] = f"{folder}/.page-{calls}"
    page = WorkerPage(os.environ[PATH])
    page.words[Word.GATE] = page.words[Word.STOP_AT] = calls
    mine.forget()
    stopping._forget()
    best = ModelCheckpoint(folder / "best", monitor="loss")
    callbacks = [RendezvousCallback(f"{folder}/stop.ckpt"), best, EarlyStopping("loss", patience=3)]
    trainer = Trainer(
        accelerator="cpu", callbacks=callbacks, num_sanity_val_steps=0, logger=False, enable_progress_bar=False,
        enable_model_summary=False, **options,
    )  # fmt: skip
    model = Model(events, "step" if "max_steps" in options else "epoch")
    loaders = torch.utils.data.DataLoader(range(4)), torch.utils.data.DataLoader(range(1))
    trainer.fit(model, *loaders, ckpt_path=rdzv.latest_checkpoint(folder / "stop.ckpt"))
    return [*events, Path(best.best_model_path).name, model.weight.item(), model.average.item()]


def check_unknown_batch(folder):
    """Only a checkpoint without the callback's state causes a warning."""
    logging.getLogger("rdzv").addHandler(seen := logging.handlers.BufferingHandler(100))
    plain, ours = folder / "plain.ckpt", folder / "ours.ckpt"
    for steps, resumed, saved in ((2, None, plain), (3, plain, ours), (4, ours, ours)):
        trainer = Trainer(
            accelerator="cpu", max_steps=steps, callbacks=[RendezvousCallback()] if resumed else [], logger=False,
            enable_checkpointing=False, enable_progress_bar=False, enable_model_summary=False,
        )  # fmt: skip
        trainer.fit(Model([], "step"), torch.utils.data.DataLoader(range(9)), ckpt_path=resumed)
        trainer.save_checkpoint(saved)
    [warning] = [it.getMessage() for it in seen.buffer]
    assert f"{plain} has no record of its global batch" in warning, warning


def main():
    warnings.simplefilter("ignore")
    logging.disable(logging.INFO)
    check_unknown_batch(Path(sys.argv[1]))
    folders = (Path(sys.argv[1], str(number)) for number in itertools.count())
    for options in OPTIONS[: int(sys.argv[2])]:
        (folder := next(folders)).mkdir()
        expected = fit(folder, options, [], calls=0)
        for calls in range(1, 1 + sum(isinstance(it, tuple) and isinstance(it[0], int) for it in expected)):
            (folder := next(folders)).mkdir()
            try:
                fit(folder, options, events := [], calls)
            except SystemExit:
                found = fit(folder, options, events, calls=0)
                assert found == expected, (options, calls, found, expected)
            else:
                raise AssertionError("the drain has not stopped the training")
    print("each drain has left the training as it is")


if __name__ == "__main__":
    main()
