"""Trainings on two workers whose rescues only their own job and its requeues use. The archives have this script.

KIND names the training. With MODE=record, rank 1 is killed in step 7 of 12, the third of its epoch. Otherwise each rank
writes its steps and its last state to ../../KIND-RANK.json. The script uses only the public surface.

loop_before        rdzv.batches() with DDP, killed before the update
loop_tail          the same, killed between the update and the scheduler and the average
loop_epoch         the same, killed in step 9, so that the rescue has the last step of an epoch
loop_sharded       rdzv.batches() with FSDP2
point_sharded      rdzv.rescue_point() with the dictionary of dcp.save()
lightning_sharded  Lightning with FSDP2
loop_stream        a shuffled stream that shares its generator with dropout, so that the snapshot needs side files
loop_gap           rdzv.batches() with an interval, killed in step 31 of 36. Unsaved steps precede the snapshot too
trainer_gap        the same with a Trainer of Transformers, which then has snapshots
folds_apart        two loops that each save and load their best model, killed in step 7 of the second
folds_shared       the same with one path for both
"""

import copy
import json
import os
import signal
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

import rdzv

KIND = os.environ["KIND"]
EPOCHS = 3
BATCHES = 12 if KIND.endswith("_gap") else 4
KILLED_IN = {"loop_epoch": 9, "loop_gap": 31, "trainer_gap": 31, "folds_apart": 19, "folds_shared": 19}.get(KIND, 7)
POINT = "/tmp/rdzv-release-point"  # a snapshot has this path, so it must not move. Nothing stays there
steps = []


def may_die():
    if os.environ["MODE"] == "record" and steps[-1] == KILLED_IN:
        dist.barrier()
        if dist.get_rank() == 1:
            os.kill(os.getpid(), signal.SIGKILL)
        dist.barrier()


def make_model(*, has_buffers=True):
    torch.manual_seed(0)
    norm = nn.BatchNorm1d(4, track_running_stats=has_buffers)
    model = nn.Sequential(nn.Linear(3, 4, bias=False), norm, nn.Dropout(0.2), nn.Linear(4, 2))
    torch.manual_seed(1 + dist.get_rank())
    return model


def sharded(model):
    return fully_shard(model, mesh=init_device_mesh("cpu", (2,)))


class Shuffled(IterableDataset):
    def __init__(self, rows):
        self.rows = rows

    def __iter__(self):
        left = list(self.rows)
        while left:
            yield left.pop(torch.randint(len(left), ()).item())


def make_loader():
    rows = torch.randn(8 * BATCHES, 3, generator=torch.Generator().manual_seed(0))
    if KIND == "loop_stream":
        return DataLoader(Shuffled(rows[dist.get_rank() :: 2]), batch_size=4)
    return DataLoader(rows, batch_size=4, sampler=DistributedSampler(rows))


def optimization(model):
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
    return optimizer, torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, EPOCHS * BATCHES)


def loss_of(model, rows):
    return (model(rows) - rows[:, :2]).square().mean()


def loop():
    model, loader = make_model(), make_loader()
    average = nn.Module() if KIND == "loop_sharded" else copy.deepcopy(model).requires_grad_(False)
    wrapped = sharded(model) if KIND == "loop_sharded" else nn.parallel.DistributedDataParallel(model)
    optimizer, schedule = optimization(model)
    state = rdzv.State(model=model, optimizer=optimizer, schedule=schedule, average=average, seen=rdzv.PerRank(0.0))
    for epoch in rdzv.epochs(state, range(EPOCHS)):
        if KIND != "loop_stream":
            loader.sampler.set_epoch(epoch)
        for i, rows in rdzv.batches(state, loader):
            steps.append(epoch * BATCHES + i + 1)
            optimizer.zero_grad()
            loss_of(wrapped, rows).backward()
            state.seen += rows.sum().item()
            if KIND != "loop_tail":
                may_die()
            optimizer.step()
            may_die()
            schedule.step()
            for mean, weight in zip(average.parameters(), model.parameters(), strict=False):
                mean.lerp_(weight.detach(), 0.1)
            state.step += 1
    counters = torch.tensor([state.step, state.seen, schedule.last_epoch])
    return model.state_dict() | average.state_dict(prefix="average.") | {"counters": counters}


def fold(number):
    model, loader = make_model(has_buffers=False), make_loader()
    wrapped = nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.05 / (number + 1))
    best = "best.pt" if KIND == "folds_shared" else f"best-{number}.pt"
    state = rdzv.State(model=model, optimizer=optimizer)
    for epoch in rdzv.epochs(state, range(EPOCHS)):
        loader.sampler.set_epoch(epoch)
        for i, rows in rdzv.batches(state, loader):
            steps.append((number * EPOCHS + epoch) * BATCHES + i + 1)
            optimizer.zero_grad()
            loss_of(wrapped, rows).backward()
            may_die()
            optimizer.step()
        if epoch == 0 and dist.get_rank() == 0:
            torch.save(model.state_dict(prefix=f"fold{number}."), best)
    dist.barrier()
    found = torch.load(best)
    dist.barrier()
    return found


def folds():
    return fold(0) | fold(1)


def point():
    import torch.distributed.checkpoint as dcp
    from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

    class Checkpoint:
        def state_dict(self):
            weights, moments = get_state_dict(model, optimizer)
            return {
                "weights": weights,
                "moments": moments,
                "schedule": schedule.state_dict(),
                "step": schedule.last_epoch,
            }

        def load_state_dict(self, saved):
            set_state_dict(model, optimizer, model_state_dict=saved["weights"], optim_state_dict=saved["moments"])
            schedule.load_state_dict(saved["schedule"])

    model = sharded(make_model(has_buffers=False))
    (optimizer, schedule), state = optimization(model), {"all": Checkpoint()}
    if os.path.exists(POINT):
        dcp.load(state, checkpoint_id=POINT)
    for step in range(schedule.last_epoch + 1, EPOCHS * BATCHES + 1):
        steps.append(step)
        torch.manual_seed(2 * step + dist.get_rank())
        loss_of(model, torch.randn(4, 3)).backward()
        may_die()
        optimizer.step()
        schedule.step()
        optimizer.zero_grad()
        rdzv.rescue_point(POINT, state, step=step)
    return model.state_dict()


def lightning():
    import pytorch_lightning as pl

    class OnCpus(pl.strategies.ModelParallelStrategy):
        """Lightning allows only subclasses of its sharded strategies without a GPU."""

    class Module(pl.LightningModule):
        def configure_model(self):
            self.net = sharded(make_model())

        def training_step(self, rows):
            steps.append(self.global_step + 1)
            return loss_of(self.net, rows)

        def on_after_backward(self):
            may_die()

        def configure_optimizers(self):
            optimizer, schedule = optimization(self)
            return [optimizer], [{"scheduler": schedule, "interval": "step"}]

    strategy, module = OnCpus(data_parallel_size=2, tensor_parallel_size=1), Module()
    quiet = dict.fromkeys(("logger", "enable_progress_bar", "enable_model_summary", "enable_checkpointing"), False)
    pl.Trainer(accelerator="cpu", devices=2, strategy=strategy, max_epochs=EPOCHS, **quiet).fit(module, make_loader())
    return module.state_dict()


def trainer():
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Model(nn.Sequential):
        def forward(self, rows):
            return {"loss": loss_of(super().forward, rows)}

    class Fault(TrainerCallback):
        def on_step_begin(self, args, state, control, **_):
            steps.append(state.global_step + 1)
            may_die()

    model = Model(*make_model(has_buffers=False))
    arguments = TrainingArguments(
        "out",
        num_train_epochs=EPOCHS,
        per_device_train_batch_size=4,
        learning_rate=0.05,
        save_strategy="no",
        use_cpu=True,
        disable_tqdm=True,
    )
    data = [{"rows": row} for row in make_loader().dataset]
    Trainer(model, arguments, train_dataset=data, callbacks=[Fault()]).train()
    return model.state_dict()


if __name__ == "__main__":
    if os.environ["RENDEZVOUSD_ROUND"] != "1":
        sys.exit(3)  # NO_SECOND_ROUND of trainings.py
    dist.init_process_group("gloo")
    drivers = {"loop": loop, "folds": folds, "point": point, "lightning": lightning, "trainer": trainer}
    found = drivers[KIND.partition("_")[0]]()
    values = {name: getattr(it, "to_local", it.detach)().flatten().tolist() for name, it in found.items()}
    Path(f"../../{KIND}-{dist.get_rank()}.json").write_text(json.dumps({"steps": steps, "values": values}))
    dist.barrier()
    dist.destroy_process_group()
