"""Print how many threads the first steps of an optimizer add to a worker that has peers on GPUs."""

import os

import torch
import torch.distributed as dist

torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("nccl")
dist.all_reduce(torch.ones(1).cuda())
optimizer = torch.optim.SGD([torch.nn.Parameter(torch.ones(1))])
before = len(os.listdir("/proc/self/task"))
for _ in range(3):
    optimizer.step()
print(f"added {len(os.listdir('/proc/self/task')) - before} threads", flush=True)
dist.destroy_process_group()
