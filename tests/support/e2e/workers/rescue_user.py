"""A script that does not know of rdzv, and whose weights count how often each sample was trained.

python -m tests.support.e2e.workers.rescue_user trainer|lightning OUTPUT [WORD...]

It waits after each step in `at` until the test gives the order `go-STEP`. Each step is a line of the file `steps`.
"""

import json
import os
import sys
import time
from pathlib import Path

import torch

KIND, OUTPUT, WORDS = sys.argv[1], Path(sys.argv[2]), sys.argv[3:]
SAMPLES, EPOCHS, BATCH = 96, 2, 2
ROUND, SIZE = int(os.environ["RENDEZVOUSD_ROUND"]), int(os.environ["WORLD_SIZE"])
FOLDER = Path(os.environ["HARNESS_DIR"])


def value(name):
    return next((it.partition("=")[2] for it in WORDS if it.startswith(f"{name}=")), None)


def after_step(step, weights):
    if os.environ["RANK"] == "0":
        with (FOLDER / "steps").open("a") as file:
            file.write(f"{ROUND} {step}\n")
    if value("nan") == str(step) and ROUND == 1:
        weights.data.fill_(float("nan"))
    if value("poison") and step == int(value("poison")) and ROUND <= 5 and os.environ["RANK"] == "1":
        raise ValueError("this state is bad" if ROUND > 1 else "a passing fault")
    while str(step) in (value("at") or "").split(",") and not (FOLDER / "orders" / f"go-{step}").exists():
        time.sleep(0.01)
    time.sleep(float(value("pause") or 0))


def finish(weights, batch):
    if os.environ["RANK"] == "0":
        (FOLDER / "counts").write_text(json.dumps((weights.detach() * batch).round().tolist()))


class Counter(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.weights = torch.nn.Parameter(torch.zeros(SAMPLES))

    def forward(self, index):
        return {"loss": -self.weights[index].mean()}


def with_trainer():
    import transformers

    class Steps(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, model, **_):
            after_step(state.global_step, model.weights)

    arguments = transformers.TrainingArguments(
        OUTPUT,
        use_cpu=True,
        ddp_backend="gloo",
        per_device_train_batch_size=BATCH,
        gradient_accumulation_steps=3,
        num_train_epochs=EPOCHS,
        optim="sgd",
        learning_rate=1,
        lr_scheduler_type="constant",
        max_grad_norm=0,
        save_steps=5,
        ignore_data_skip="no-skip" in WORDS,
        disable_tqdm=True,
        report_to=[],
    )
    model, rows = Counter(), [{"index": it} for it in range(SAMPLES)]
    trainer = transformers.Trainer(model, arguments, train_dataset=rows, callbacks=[Steps()])
    trainer.train(resume_from_checkpoint="newest" in WORDS or (value("from") and str(OUTPUT / value("from"))))
    finish(model.weights, 12)


def with_lightning():
    import pytorch_lightning as lightning

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.counter, self.automatic_optimization = Counter(), "manual" not in WORDS

        def training_step(self, index):
            loss = self.counter(index)["loss"]
            if "manual" in WORDS:
                self.manual_backward(loss)
                self.optimizers().step()
            return loss

        def on_train_batch_end(self, *_):
            if not self.trainer.fit_loop._should_accumulate():
                after_step(self.global_step, self.counter.weights)

        def on_save_checkpoint(self, checkpoint):
            if "gathers" in WORDS:
                checkpoint["steps"] = self.all_gather(self.global_step)

        def on_load_checkpoint(self, checkpoint):
            """Without this hook, a snapshot does not call the other one."""

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=1)

    trainer = lightning.Trainer(
        accelerator="cpu",
        strategy="ddp",
        num_nodes=SIZE,
        devices=1,
        max_epochs=EPOCHS,
        accumulate_grad_batches=1 if "manual" in WORDS else 3,
        default_root_dir=OUTPUT,
        callbacks=[lightning.callbacks.ModelCheckpoint(every_n_train_steps=5, save_top_k=-1)],
        enable_progress_bar=False,
        logger="one-folder" not in WORDS,  # with a logger, each process has another folder version_N
    )
    model, loader = Model(), torch.utils.data.DataLoader(range(SAMPLES), BATCH, shuffle=True)
    older = value("from") and next(OUTPUT.rglob(f"*step={value('from').partition('-')[2]}.ckpt"))
    trainer.fit(model, loader, ckpt_path="last" if "newest" in WORDS else older)
    finish(model.counter.weights, 12)


{"trainer": with_trainer, "lightning": with_lightning}[KIND]()
