"""Print how many waits for the GPU the clock of the budget counts in some calls."""

import ctypes
import time

import torch

from rdzv.state import clock, nccl, tensors, values

loss = torch.ones(1).cuda()
pinned = torch.ones(1).pin_memory()
calls = {
    "script": loss.cpu,
    "list": lambda: values.encode([loss]),
    "pinned": lambda: tensors.await_pinned([pinned]),
    "exchange": nccl.Collectives().wait,
}
time.thread_time = ctypes.CDLL(None).stand_in_waits  # only these take time, on a machine of any speed
for name, call in calls.items():
    loss.copy_(pinned, non_blocking=True)  # work to wait for
    began = clock.work_time()
    call()
    print(f"{name} is billed for {clock.work_time() - began:.0f} waits")
