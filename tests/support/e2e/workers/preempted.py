"""A training with loader processes that goes on until it is stopped. Each step is a line of the file `steps`.

python -m tests.support.e2e.workers.preempted loop|batches|trainer|lightning OUTPUT [long] [handler] [late]

With `long`, the fourth step never ends. A loop that Slurm has requeued ends after its second step.
With `handler`, the script counts its SIGTERMs, and exits with 3 two steps after the first one.
With `late`, rank 1 closes its store a second after rank 0.
"""

import os
import signal
import sys
import time
from pathlib import Path

import torch

KIND, OUTPUT, WORDS = sys.argv[1], Path(sys.argv[2]), sys.argv[3:]
ROWS = [{"x": torch.ones(2)}] * 4000
signals, later_steps = [], []


def handle(*_):
    signals.append(1)
    Path(os.environ["HARNESS_DIR"], f"handled-{os.environ['RANK']}").write_text(str(len(signals)))


if "handler" in WORDS:
    signal.signal(signal.SIGTERM, handle)


def delay_close():
    from rdzv.rescue.worker.stores.store import Store

    close = Store.close

    def close_later(store):
        time.sleep(store.is_armed)  # long enough for a launcher to hold this worker
        close(store)

    Store.close = close_later


if "late" in WORDS and os.environ["RANK"] == "1":
    delay_close()


def after_step(step):
    if os.environ["RANK"] == "0":
        with Path(os.environ["HARNESS_DIR"], "steps").open("a") as file:
            file.write(f"1 {step}\n")
    time.sleep(0.05)
    later_steps.extend(signals[:1])
    if len(later_steps) == 2:
        print("the script has saved")
        sys.exit(3)


class Net(torch.nn.Linear):
    def __init__(self):
        super().__init__(2, 1)

    def forward(self, x):
        return {"loss": super().forward(x).square().mean()}


def with_loop():
    import rdzv

    print(os.environ["RENDEZVOUSD_RESCUE_JOB"])
    torch.distributed.init_process_group("gloo")
    OUTPUT.mkdir(exist_ok=True)
    model = torch.nn.parallel.DistributedDataParallel(Net())
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    for step, batch in enumerate(torch.utils.data.DataLoader(ROWS, num_workers=1), 1):
        model(**batch)["loss"].backward()
        optimizer.step()
        optimizer.zero_grad()
        rdzv.rescue_point(OUTPUT / "ckpt.pt", model=model, optimizer=optimizer, step=step)
        after_step(step)
        if step == 3 and "long" in WORDS:
            time.sleep(1000)
        if step == 2 and os.environ.get("SLURM_RESTART_COUNT"):
            break
    del model
    torch.distributed.destroy_process_group()


def with_batches():
    import rdzv

    torch.distributed.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(Net())
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    for index, batch in rdzv.batches(rdzv.State(model=model, optimizer=optimizer), ROWS):
        optimizer.zero_grad()
        model(**batch)["loss"].backward()
        optimizer.step()
        after_step(index + 1)


def with_trainer():
    import transformers

    class Steps(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            after_step(state.global_step)

    arguments = transformers.TrainingArguments(
        OUTPUT, use_cpu=True, ddp_backend="gloo", dataloader_num_workers=1, disable_tqdm=True, report_to=[]
    )
    transformers.Trainer(Net(), arguments, train_dataset=ROWS, callbacks=[Steps()]).train()


def with_lightning():
    import pytorch_lightning as lightning

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = Net()

        def training_step(self, batch):
            return self.net(**batch)

        def on_train_batch_end(self, *_):
            after_step(self.global_step)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.01)

    trainer = lightning.Trainer(
        accelerator="cpu", strategy="ddp", devices=2, max_epochs=1, default_root_dir=OUTPUT, enable_progress_bar=False
    )
    trainer.fit(Model(), torch.utils.data.DataLoader(ROWS, num_workers=1))


{"loop": with_loop, "batches": with_batches, "trainer": with_trainer, "lightning": with_lightning}[KIND]()
