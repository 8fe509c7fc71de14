"""A training for `--rehearse`. Its arguments choose a style, and faults that no rescue could mend.

styles  point, sharded, trainer, lightning, compiled, plain (without rdzv); the default is a loop with DDP
faults  momentum, buffer, reader, average, counter, random, raises: rank 1 loses this in its first step of round 2
data    a data set with harmless state, whose loader has the processes of a word such as workers=2. With the faults
        calls and mosaic, it also has a counter or a buffer, which its load_state_dict() leaves out
skips   rank 1 leaves out an update
noise   the gradients round differently in each run
"""

import os
import random
import sys
import time
from types import SimpleNamespace

import torch
import torch.distributed as dist
from torch import nn

import rdzv

WORDS = set(sys.argv[1:])
FAULTS = WORDS if (os.environ["RANK"], os.environ["RENDEZVOUSD_ROUND"]) == ("1", "2") else set()
WORKERS = next((int(it.partition("=")[2]) for it in WORDS if it.startswith("workers=")), 0)


class Rows(torch.utils.data.Dataset):
    def __init__(self, rows):
        self.rows, self.cache, self.file, self.pid, self.took_s = rows.view(-1, 4), {}, None, 0, 0.0
        self.calls, self.mosaic = 0, []

    def __len__(self):
        return len(self.rows)

    def state_dict(self):
        return {"calls": self.calls, "mosaic": self.mosaic}

    def load_state_dict(self, state):
        vars(self).update({name: it for name, it in state.items() if name not in FAULTS})

    def __getitem__(self, at):
        began_at = time.perf_counter()
        if self.file is None:
            self.file, self.pid = open(__file__), os.getpid()  # noqa: SIM115
        row = self.cache.setdefault(at, self.rows[at].clone())
        self.calls += "calls" in WORDS
        if "mosaic" in WORDS:
            self.mosaic = [*self.mosaic[-15:], at]
            row = row + self.rows[self.mosaic[0]]
        self.took_s += time.perf_counter() - began_at
        return {"rows": row} if "trainer" in WORDS else row


class Net(nn.Sequential):
    def __init__(self):
        super().__init__(nn.Linear(4, 8), nn.Dropout(0.2), nn.Linear(8, 2))
        self.register_buffer("center", torch.zeros(4))

    def forward(self, rows):
        self.center.lerp_(rows.mean(0), 0.1)
        return {"loss": super().forward(rows).square().mean()}


def wrapped(model):
    if "sharded" in WORDS:
        from torch.distributed.fsdp import fully_shard

        return fully_shard(model, mesh=dist.init_device_mesh("cpu", (2,)))
    ddp = nn.parallel.DistributedDataParallel(model, broadcast_buffers=False)
    return torch.compile(ddp, backend="eager") if "compiled" in WORDS else ddp


def loop(model, rows):
    ddp, optimizer = wrapped(model), torch.optim.Adam(model.parameters(), 0.01)
    state = rdzv.State(model=model, optimizer=optimizer, average=torch.zeros(4), count=0)
    if "noise" in WORDS:
        model[0].weight.register_hook(lambda it: it * (1 + 1e-5 * random.SystemRandom().random()) + 1e-7 * len(FAULTS))
    steps = range(state.restore("state.pt") if "point" in WORDS else 0, 40)
    meter, began_at = SimpleNamespace(count=0), time.time()
    for _, step in enumerate(steps) if WORDS & {"point", "plain"} else rdzv.batches(state, steps):
        if step == 7:
            lose(state)
        optimizer.zero_grad()
        ddp(rows=rows[step * ("reader" not in FAULTS), dist.get_rank()])["loss"].backward()
        state.count += 1
        state.average.lerp_(rows[step, 0, 0], 0.1)
        if "skips" not in WORDS or (step, dist.get_rank()) != (8, 1):
            optimizer.step()
        meter.count, took_ns = meter.count + 1, int(1e9 * (time.time() - began_at))
        if step == 1 and dist.get_rank() == 0:
            torch.save(took_ns, "early.pt")
        if "point" in WORDS:
            state.step += 1
            rdzv.rescue_point("state.pt", state)


def lose(state):
    assert "raises" not in FAULTS, "it cannot resume"
    momentum = next(iter(state.optimizer.state.values()))["exp_avg"]
    for name, tensor in (("momentum", momentum), ("buffer", state.model.center), ("average", state.average)):
        if name in FAULTS:
            tensor.zero_()
    state.count *= "counter" not in FAULTS
    torch.rand(int("random" in FAULTS))


def epochs(model, rows):
    ddp, optimizer = wrapped(model), torch.optim.Adam(model.parameters(), 0.01)
    loader = torch.utils.data.DataLoader(Rows(rows), batch_size=2, num_workers=WORKERS * dist.get_rank())
    for _, batch in rdzv.batches(rdzv.State(model=model, optimizer=optimizer), loader):
        optimizer.zero_grad()
        ddp(rows=batch)["loss"].backward()
        optimizer.step()


def trainer(model, rows):
    import transformers

    arguments = transformers.TrainingArguments("out", use_cpu=True, save_steps=4, report_to=[], disable_tqdm=True)
    arguments.dataloader_num_workers = WORKERS
    data = Rows(rows) if "data" in WORDS else [{"rows": it} for it in rows.view(-1, 4)]
    transformers.Trainer(model, arguments, train_dataset=data).train()


def lightning(model, rows):
    import pytorch_lightning as pl

    class Module(pl.LightningModule):
        def training_step(self, batch):
            return self.net(batch)

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters())

    (module := Module()).net = model
    fitter = pl.Trainer(accelerator="cpu", devices=2, strategy="ddp", max_epochs=2, accumulate_grad_batches=2)
    data = Rows(rows) if "data" in WORDS else rows.view(-1, 4)
    fitter.fit(module, torch.utils.data.DataLoader(data, batch_size=4, shuffle=True, num_workers=WORKERS))


if "skips" in WORDS:
    from rdzv.rescue.worker.rehearsal import recorder

    recorder.WAIT_S = 3.0
dist.init_process_group("gloo")
torch.manual_seed(0)
train = trainer if "trainer" in WORDS else lightning if "lightning" in WORDS else epochs if "data" in WORDS else loop
train(Net(), torch.randn(40, 2, 3, 4))
open("finished", "w").close()
