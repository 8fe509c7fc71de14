"""Trainings with DDP in which step 6 is odd. Each rank writes its last weights to weights-RANK.

The first argument is the driver: loop, point, trainer or lightning. The second one is the habit:

unused, unused_on_one   a head gets no gradient, on all ranks or on rank 1
unused_at_end           the same on all ranks, in the last step
drifts                  one weight of rank 1 changes without a trace
drifts_until_healed     the same, and the loop goes on until its third round
no_sync, local_sgd      the ranks make local updates from the first step on
ignored                 DDP leaves the head to each rank

With a third argument, rank 1 is killed in that step of a loop's first round.
"""

import os
import signal
import sys
from contextlib import nullcontext
from pathlib import Path

import torch
import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks import post_localSGD_hook as local_sgd
from torch.nn.parallel import DistributedDataParallel

import rdzv

DRIVER, HABIT = sys.argv[1:3]
RANK = int(os.environ["RANK"])
STEPS = {"unused_at_end": 6, "drifts_until_healed": 10**6}.get(HABIT, 16)


class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.body = torch.nn.Sequential(torch.nn.Linear(64, 64), torch.nn.BatchNorm1d(64))
        self.head = torch.nn.Linear(64, 64)

    def forward(self, step):
        rows = self.body(torch.randn(4, 64, generator=torch.Generator().manual_seed(10 * int(step) + RANK)))
        is_unused = step == 6 and HABIT.startswith("unused") and (RANK == 1 or HABIT != "unused_on_one")
        return {"loss": (rows if is_unused else self.head(rows)).sin().mean()}


def loop():
    if HABIT == "ignored":
        DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(net, ["head.weight", "head.bias"])
    wrapped = DistributedDataParallel(net)
    if HABIT == "local_sgd":
        alone, _ = dist.new_subgroups(1)
        wrapped.register_comm_hook(local_sgd.PostLocalSGDState(None, alone, 0), local_sgd.post_localSGD_hook)
    for _, step in rdzv.batches(rdzv.State(model=net, optimizer=optimizer), range(1, STEPS + 1)):
        optimizer.zero_grad()
        with wrapped.no_sync() if HABIT == "no_sync" else nullcontext():
            wrapped(step)["loss"].backward()
        optimizer.step()
        if HABIT.startswith("drifts") and (step, RANK) == (6, 1):
            net.head.weight.data[3, 5] += 1
        if (HABIT, os.environ["RENDEZVOUSD_ROUND"]) == ("drifts_until_healed", "3"):
            break
        if sys.argv[3:]:
            dist.barrier()
            if (str(step), RANK, os.environ["RENDEZVOUSD_ROUND"]) == (sys.argv[3], 1, "1"):
                os.kill(os.getpid(), signal.SIGKILL)


def point():
    saved = torch.load("last.pt") if os.path.exists("last.pt") else {"model": net.state_dict(), "step": 0}
    net.load_state_dict(saved["model"])
    wrapped = DistributedDataParallel(net)
    for step in range(saved["step"] + 1, STEPS + 1):
        optimizer.zero_grad()
        wrapped(step)["loss"].backward()
        optimizer.step()
        rdzv.rescue_point("last.pt", model=net, optimizer=optimizer, step=step)


def trainer():
    from transformers import Trainer, TrainingArguments

    class ByStep(Trainer):
        def compute_loss(self, model, *_, **__):
            return model(self.state.global_step + 1)["loss"]

    options = {"use_cpu": True, "disable_tqdm": True, "ddp_find_unused_parameters": False}
    arguments = TrainingArguments("out", max_steps=STEPS, save_steps=6, **options)
    ByStep(net, arguments, train_dataset=[{"step": 0}] * 256).train()


def lightning():
    import pytorch_lightning as pl

    class Module(pl.LightningModule):
        def training_step(self, _):
            return self.net(self.global_step + 1)

        def configure_optimizers(self):
            return optimizer

    module = Module()
    module.net = net
    quiet = dict.fromkeys(("logger", "enable_progress_bar", "enable_model_summary"), False)
    fitting = pl.Trainer(accelerator="cpu", devices=2, strategy="ddp", max_steps=STEPS, **quiet)
    fitting.fit(module, torch.utils.data.DataLoader(range(64)))


dist.init_process_group("gloo")
torch.manual_seed(0)
net = Net()
optimizer = torch.optim.SGD(net.parameters(), lr=0.1)
globals()[DRIVER]()
Path(f"weights-{RANK}").write_text(repr([weight.sum().item() for weight in net.parameters()]))
dist.barrier()
dist.destroy_process_group()
