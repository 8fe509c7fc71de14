"""python -m tests.support.e2e.workers.interval_user loop|trainer FOLDER [EVENT:ROUND:STEP]...: a DDP training with
faults.

Rank 0 alone makes the event `save`, which has only the weights. Rank 1 has `kill` and `nan`. From `crawl` on, the
steps are slow, and at `age` the job has been healthy for ten days. A step with `wait` lasts until FOLDER/go-on-STEP
exists.
"""

import os
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

import rdzv
from rdzv.rescue.worker.stores.slots import pace, step_times

STEPS = 150
KIND, FOLDER, *EVENTS = sys.argv[1:]
WEIGHTS = Path(FOLDER, "weights.pt")


def has(event, step):
    return f"{event}:{os.environ['RENDEZVOUSD_ROUND']}:{step}" in EVENTS


class Model(torch.nn.Linear):
    step = 0

    def forward(self, rows):
        self.step = step = trainer.state.global_step + 1 if KIND == "trainer" else self.step + 1
        is_slow = any(has("crawl", earlier) for earlier in range(step + 1))
        time.sleep(0.3 if is_slow else 0.01)
        if dist.get_rank() == 0:
            print(f"step {step}.", flush=True)
        elif has("kill", step):
            os.kill(os.getpid(), signal.SIGKILL)
        while has("wait", step) and not Path(FOLDER, f"go-on-{step}").exists():
            time.sleep(0.05)
        if has("age", step):
            if KIND == "trainer":  # a loop decides in another thread, so its ranks would plan with different constants
                pace.PROBATION_S = 0
            step_times.StepTimes.healthy_s = 864_000.0
        factor = torch.nan if dist.get_rank() == 1 and has("nan", step) else 1
        return {"loss": factor * (super().forward(rows + torch.rand(4)) - rows.sin()).square().mean()}


dist.init_process_group("gloo")
torch.manual_seed(0)
pace.FREE_S = 60.0  # a busy machine must not look like a slow copy
model = Model(4, 4)
data = torch.randn(2 * STEPS, 4)
if KIND == "trainer":
    import transformers

    settings = {"use_cpu": True, "save_strategy": "no", "disable_tqdm": True, "per_device_train_batch_size": 1}
    arguments = transformers.TrainingArguments(f"{FOLDER}/out", max_steps=STEPS, **settings)
    trainer = transformers.Trainer(model, arguments, train_dataset=[{"rows": row} for row in data])
    trainer.train()
else:
    wrapped = torch.nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.Adam(model.parameters())
    for _, index in rdzv.batches(rdzv.State(model=model, optimizer=optimizer), range(STEPS)):
        optimizer.zero_grad()
        wrapped(data[2 * index + dist.get_rank()])["loss"].backward()
        optimizer.step()
        if dist.get_rank() == 0 and has("save", index + 1):
            torch.save(model.state_dict(), WEIGHTS)
if dist.get_rank() == 0:
    print("result", hash(tuple(model.weight.flatten().tolist())), flush=True)
dist.destroy_process_group()
