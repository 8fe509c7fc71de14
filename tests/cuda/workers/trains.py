"""A plain NCCL loop of ten steps. In the first round, the last rank has a fault before step 5."""

import argparse
import datetime
import os
import signal
import time

import faults
import torch
import torch.distributed as dist

import rdzv

parser = argparse.ArgumentParser()
parser.add_argument("fault", choices=["none", "kill", "loader", "kernel", "network", "ecc"])
parser.add_argument("--timeout", type=float, default=600, help="of a collective, in seconds")
parser.add_argument("--logs", action="store_true", help="rank 0 reads the loss in each step, and so waits elsewhere")
parser.add_argument("--silent", action="store_true", help="report no progress")
options = parser.parse_args()
rank, size = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])


def load_batch(step):
    if (step, rank, os.environ["RENDEZVOUSD_ROUND"]) != (5, size - 1, "1"):
        return
    match options.fault:
        case "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        case "loader":
            time.sleep(999)
        case "kernel":
            faults.long_kernel(999)
        case "network":
            faults.network_error()
        case "ecc":
            with open(f"{os.environ['STAND_IN_HOST']}/gpu{os.environ['LOCAL_RANK']}/xids", "a") as file:
                file.write("48\n")
            faults.device_error()


torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("nccl", timeout=datetime.timedelta(seconds=600))
dist.barrier(device_ids=[torch.cuda.current_device()])  # the ranks may start far apart
dist.set_timeout(datetime.timedelta(seconds=options.timeout))
for step in range(10):
    loss = torch.tensor([1.0]).cuda()
    load_batch(step)
    dist.all_reduce(loss)
    if rank == 0 and options.logs:
        print("loss", loss.item())
    if not options.silent:
        rdzv.progress(step=step)
print(f"rank {rank} has finished with {loss.item()}\n", end="")
dist.destroy_process_group()
