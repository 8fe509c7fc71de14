"""python -m tests.support.e2e.workers.lone_evaluation FOLDER [STEP]: rank 0 evaluates alone, through a wrapper with
buffers.

In round 1, the ranks are killed at the beginning of this step.
"""

import os
import signal
import sys
from pathlib import Path

import torch
import torch.distributed as dist

import rdzv

(folder := Path(sys.argv[1])).mkdir(exist_ok=True)
os.chdir(folder)
dist.init_process_group("gloo")
torch.manual_seed(0)
(layer := torch.nn.Linear(4, 4)).register_buffer("table", torch.ones(256))
model = torch.nn.parallel.DistributedDataParallel(layer)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for step, _ in rdzv.batches(rdzv.State(model=model, optimizer=optimizer), range(10)):
    if sys.argv[2:] == [str(step)] and rdzv.round().number == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    if dist.get_rank() == 0:
        with (folder / "steps").open("a") as file:
            file.write(f"{step}\n")
        if step > 1:
            with torch.inference_mode():
                model(torch.ones(4))
    optimizer.zero_grad()
    model(torch.randn(2, 4)).square().mean().backward()
    optimizer.step()
if dist.get_rank() == 0:
    (folder / "result").write_text(str(layer.weight.tolist()))
dist.destroy_process_group()
