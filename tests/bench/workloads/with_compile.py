"""Train a tiny compiled model with DDP. The argument is the file of events, as for probe_worker.py."""

import json
import os
import sys
import time
from datetime import timedelta

import torch
import torch.distributed as dist

STEP_S = 0.05
LIFE_S = 900.0


def main():
    ends_at = time.monotonic() + LIFE_S
    dist.init_process_group("gloo", timeout=timedelta(seconds=LIFE_S))
    layers = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.LayerNorm(8), torch.nn.GELU())
    model = torch.nn.parallel.DistributedDataParallel(torch.compile(layers))
    optimizer = torch.optim.SGD(layers.parameters(), lr=0.001)

    def step():
        optimizer.zero_grad()
        model(torch.ones(2, 8)).mean().backward()
        optimizer.step()

    step()
    event = {"t": time.time(), "rank": dist.get_rank(), "world": dist.get_world_size(), "pid": os.getpid()}
    event["world_key"] = "{MASTER_ADDR}:{MASTER_PORT}".format_map(os.environ)
    with open(sys.argv[1], "ab", buffering=0) as file:
        file.write(json.dumps(event).encode() + b"\n")
    while time.monotonic() < ends_at:
        step()
        time.sleep(STEP_S)


if __name__ == "__main__":
    main()
