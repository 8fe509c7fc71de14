"""What a DDP loop with GPT-2 124M waits for under --rescue. It writes costs.json beside its argument."""

import json
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
import transformers

import rdzv
from rdzv.rescue.worker.drivers.loop.loop import ResumableLoop
from rdzv.rescue.worker.drivers.loop.steps import StepWatch

STEPS, TIMED = 15, 6  # the last ones, which have no audit


def timed(kind, name):
    def method(*args, **named):
        began_at = time.perf_counter()
        result = stock(*args, **named)
        timed.waits[-1] += time.perf_counter() - began_at
        return result

    stock = getattr(kind, name)
    setattr(kind, name, method)


timed.waits, timed.ends = [0.0], []
for it in ((ResumableLoop, "fetch"), (StepWatch, "_before_forward"), (StepWatch, "_before_step")):
    timed(*it)
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(transformers.GPT2LMHeadModel(transformers.GPT2Config()))
optimizer = torch.optim.AdamW(model.parameters())
for _, tokens in rdzv.batches(rdzv.State(model=model, optimizer=optimizer), torch.randint(999, (STEPS, 1, 64))):
    optimizer.zero_grad()
    model(tokens, labels=tokens).loss.backward()
    optimizer.step()
    timed.waits.append(0.0)
    timed.ends.append(time.perf_counter())
if dist.get_rank() == 0:
    steps = [now - last for last, now in zip(timed.ends[-TIMED - 1 :], timed.ends[-TIMED:], strict=False)]
    Path(sys.argv[1]).with_name("costs.json").write_text(
        json.dumps({"wait": timed.waits[-TIMED - 1 : -1], "step": steps})
    )
dist.destroy_process_group()
