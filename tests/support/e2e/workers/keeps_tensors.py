"""A worker whose tensor outlives rounds: `keeps_tensors.py BACKEND DEVICE`. It writes where the tensor is, as JSON, to
the file `tensors` of the test after each step."""

import json
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

import rdzv


def main() -> None:
    backend, kind = sys.argv[1:]
    device, uuid = torch.device(kind), ""
    if kind == "cuda":
        device = torch.device(kind, int(os.environ["LOCAL_RANK"]) % torch.cuda.device_count())
        torch.cuda.set_device(device)
        uuid = str(torch.cuda.get_device_properties(device).uuid)
    ones = torch.ones(1 << 20, device=device)
    for world in rdzv.rounds():
        with world.process_group(backend):
            while not Path(os.environ["HARNESS_DIR"], "orders", "finish").exists():
                world.check()
                total = ones.clone()
                dist.all_reduce(total)
                assert total.eq(world.size).all()
                it = {"round": world.round, "rank": world.rank, "pid": os.getpid(), "at": ones.data_ptr(), "uuid": uuid}
                with Path(os.environ["HARNESS_DIR"], "tensors").open("a") as file:
                    file.write(json.dumps(it) + "\n")
                time.sleep(0.05)


main()
