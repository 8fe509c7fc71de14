"""Small trainings on two workers, whose rescues the releases have left: `trainings.py record|resume FOLDER KIND...`.

The recorded files belong to this script, so a change of a training needs a new kind. It uses only the public surface.

record   train until rank 1 is killed after step KILLED_AFTER; "ended" is killed after its `train()`
resume   continue from FOLDER/KIND, and write the steps and the last state of each rank to FOLDER/KIND-RANK.json
"""

import json
import os
import shutil
import signal
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import rdzv

STEPS, EVERY, KILLED_AFTER = 12, 4, 6  # EVERY: steps between regular checkpoints
NO_SECOND_ROUND = 3  # an exit code that ends the job; after an ordinary failure, the rescue would be set aside
LARGE = 1 << 14  # elements of the smallest tensor that a State stores apart


class Run:
    """One training of this worker."""

    def __init__(self, output, *, records):
        self.output, self.records, self.steps = output, records, []

    def begin(self, step):
        self.steps.append(step)
        if step > KILLED_AFTER and self.output.name != "ended":
            self.die()

    def die(self):
        if self.records:
            dist.barrier()  # rank 0 has finished its step
            if dist.get_rank() == 1:
                os.kill(os.getpid(), signal.SIGKILL)
            dist.barrier()


class Net(nn.Module):
    """Dropout and BatchNorm make the result depend on the random state and the buffers of each rank."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(nn.Linear(3, 4, bias=False), nn.BatchNorm1d(4), nn.Dropout(0.2), nn.Linear(4, 1))

    def forward(self, inputs, labels):
        return {"loss": (self.layers(inputs)[:, 0] - labels).square().mean()}


def samples(count, seed, sign=1):
    inputs = torch.randn(count, 3, generator=torch.Generator().manual_seed(seed))
    return [{"inputs": it, "labels": sign * it.sum()} for it in inputs]


def optimization(model):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
    return optimizer, torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, STEPS)


def with_trainer(run):
    import transformers

    class Steps(transformers.TrainerCallback):
        def on_step_begin(self, args, state, control, **_):
            run.begin(state.global_step + 1)

    arguments = transformers.TrainingArguments(
        run.output,
        use_cpu=True,
        max_steps=STEPS,
        per_device_train_batch_size=4,
        learning_rate=0.05,
        eval_strategy="steps",
        eval_steps=EVERY,
        save_steps=EVERY,
        save_total_limit=1,
        load_best_model_at_end=run.output.name == "ended",
        report_to=[],
        disable_tqdm=True,
    )
    # The evaluation has the opposite labels, so the best model is an early one.
    data = {"train_dataset": samples(32, 1), "eval_dataset": samples(8, 2, sign=-1)}
    trainer = transformers.Trainer(Net(), arguments, callbacks=[Steps()], **data)
    trainer.train(resume_from_checkpoint=not run.records)
    if run.records and dist.get_rank() == 0:  # as a later training may; only the `.end` file then has the best model
        shutil.rmtree(trainer.state.best_model_checkpoint)
    run.die()
    return trainer.model.state_dict()


def with_lightning(run):
    import pytorch_lightning as lightning
    from pytorch_lightning.callbacks import ModelCheckpoint

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = Net()

        def on_train_batch_start(self, *_):
            run.begin(self.global_step + 1)

        def training_step(self, batch):
            return self.net(**batch)["loss"]

        def configure_optimizers(self):
            optimizer, schedule = optimization(self)
            return [optimizer], [{"scheduler": schedule, "interval": "step"}]

    trainer = lightning.Trainer(
        default_root_dir=run.output,
        accelerator="cpu",
        devices=2,
        strategy="ddp",
        max_steps=STEPS,
        callbacks=[ModelCheckpoint(run.output, every_n_train_steps=EVERY)],
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    module, loader = Module(), torch.utils.data.DataLoader(samples(32, 1), batch_size=4, shuffle=True)
    trainer.fit(module, loader, ckpt_path=rdzv.latest_checkpoint(run.output))
    return module.state_dict()


def make_step(run, step, model, optimizer, schedule):
    run.begin(step)
    model(**torch.utils.data.default_collate(samples(4, 2 * step + dist.get_rank())))["loss"].backward()
    optimizer.step()
    schedule.step()
    optimizer.zero_grad()


def with_dictionary(run):
    model, path, done = DistributedDataParallel(Net()), run.output / "ckpt.pt", 0
    parts = dict(zip(("model", "optimizer", "schedule"), (model, *optimization(model)), strict=True))
    if not run.records:
        saved = torch.load(path)
        done = saved["step"]
        for name, part in parts.items():
            part.load_state_dict(saved[name])
    for step in range(done + 1, STEPS + 1):
        torch.manual_seed(2 * step + dist.get_rank())
        make_step(run, step, **parts)
        rdzv.rescue_point(path, step=step, **parts)
    return model.module.state_dict()


def with_state(run):
    """The kind "saved" has a file of `State.save` in place of a rescue."""
    model, path = Net(), run.output / "ckpt.pt"
    wrapped, (optimizer, schedule) = DistributedDataParallel(model), optimization(model)
    torch.manual_seed(dist.get_rank())
    seen = {"large": torch.zeros(LARGE), "small": torch.zeros(2)}
    state = rdzv.State(model=model, optimizer=optimizer, schedule=schedule, seen=rdzv.PerRank(seen))
    state.restore(path)
    while state.step < STEPS:
        make_step(run, state.step + 1, wrapped, optimizer, schedule)
        state.step += 1
        state.seen["large"][state.step] = state.step + 100 * dist.get_rank()
        state.seen["small"] += 1 + dist.get_rank()
        if run.output.name != "saved":
            rdzv.rescue_point(path, state)
        elif state.step == KILLED_AFTER:
            state.save(path)
    return model.state_dict() | {"large": state.seen["large"][: STEPS + 1], "small": state.seen["small"]}


def with_accelerator(run):
    import accelerate

    accelerator = accelerate.Accelerator(cpu=True, step_scheduler_with_optimizer=False)
    model, path = Net(), run.output / "ckpt"
    optimizer, schedule = optimization(model)
    prepared = accelerator.prepare(model, optimizer, schedule)
    torch.manual_seed(dist.get_rank())
    if not run.records:
        accelerator.load_state(path)
    for step in range(schedule.last_epoch + 1, STEPS + 1):
        make_step(run, step, *prepared)
        rdzv.rescue_point(path, accelerator, step=step)
    return model.state_dict()


KINDS = {
    "dictionary": with_dictionary,
    "state": with_state,
    "saved": with_state,
    "accelerator": with_accelerator,
    "trainer": with_trainer,
    "ended": with_trainer,
    "lightning": with_lightning,
}


def main(mode, folder, *kinds):
    if os.environ["RENDEZVOUSD_ROUND"] != "1":
        sys.exit(NO_SECOND_ROUND)
    dist.init_process_group("gloo")
    for kind in kinds:
        run = Run(Path(folder, kind), records=mode == "record")
        run.output.mkdir(exist_ok=True)
        values = {name: it.flatten().tolist() for name, it in KINDS[kind](run).items()}
        Path(folder, f"{kind}-{dist.get_rank()}.json").write_text(json.dumps({"steps": run.steps, "values": values}))
    dist.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
