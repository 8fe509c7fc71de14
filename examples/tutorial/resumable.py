"""The training of plain.py with its own checkpoints, and the same global batch for any number of workers."""

import time

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, TensorDataset

import rdzv

dist.init_process_group("gloo")
torch.manual_seed(0)
inputs = torch.randn(1200, 4)
dataset = TensorDataset(inputs, inputs.sum(dim=1, keepdim=True).sin())
model = torch.nn.Sequential(torch.nn.Linear(4, 64), torch.nn.Tanh(), torch.nn.Linear(64, 1))
optimizer = torch.optim.Adam(model.parameters(), lr=0.01)

state = rdzv.State(model=model, optimizer=optimizer)
start = state.restore("tutorial.pt")  # 0 if there is no checkpoint yet
print(f"rank {dist.get_rank()} of {dist.get_world_size()} begins after step {start}\n", end="")  # in one write

ddp = DistributedDataParallel(model)
sampler = rdzv.StepSampler(dataset, global_batch=60, epochs=300)
for step in sampler.steps(DataLoader(dataset, batch_sampler=sampler), start):
    optimizer.zero_grad()
    for (x, y), weight in step.micro_batches(ddp):
        loss = torch.nn.functional.mse_loss(ddp(x), y)
        (loss * weight).backward()
    optimizer.step()
    state.step += 1
    rdzv.rescue_point("tutorial.pt", state)  # only with --rescue: after a failure, a survivor saves this step
    rdzv.progress(step=state.step, loss=loss)
    if rdzv.should_stop() or state.step % 50 == 0:
        state.save("tutorial.pt")
        if dist.get_rank() == 0:
            print(f"saved step {state.step}")
        rdzv.leave()  # does nothing unless should_stop() was True
    time.sleep(0.1)  # as if the model were large
dist.destroy_process_group()
