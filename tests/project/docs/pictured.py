"""The training in docs/images/page.png. One worker fails in the first round."""

import time

import torch
import torch.distributed as dist

import rdzv


def load_batch(step):
    if (dist.get_rank(), rdzv.round().number, step) == (1, 1, 130):
        raise OSError("cannot read shard-17.tar")
    return torch.randn(32, 4)


dist.init_process_group("gloo")
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.002)
state = rdzv.State(model=model, optimizer=optimizer)
state.restore("state.pt")
ddp = torch.nn.parallel.DistributedDataParallel(model)
while True:
    optimizer.zero_grad()
    loss = ddp(load_batch(state.step)).square().mean()
    time.sleep(0.2)  # as if the model were large
    loss.backward()
    optimizer.step()
    state.step += 1
    rdzv.rescue_point("state.pt", state)
    rdzv.progress(step=state.step, loss=loss)
    print(f"at step {state.step}", flush=True)
