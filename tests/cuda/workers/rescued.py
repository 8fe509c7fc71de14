"""A loop of eight steps with a rescue point. In the first round, rank 1 has a fault in step 5.

Kernels do nothing, so the update copies the summed gradient. After step N all weights are 2 N, and N is a wrong sum.
"""

import argparse
import datetime
import io
import os
import signal
import threading
import time
from pathlib import Path

import faults
import torch
import torch.distributed as dist

import rdzv

parser = argparse.ArgumentParser()
parser.add_argument("fault", choices=["kill", "freeze", "sleep", "network"])
parser.add_argument("--at", choices=["start", "gradient", "loss"], default="gradient", help="the collective it misses")
parser.add_argument("--timeout", type=float, default=600, help="of a collective, in seconds")
parser.add_argument("--abort", choices=["group", "all"], help="rank 0 aborts that collective")
parser.add_argument(
    "--blocks", choices=["save", "read", "gil", "destroy"], help="rank 0 calls this behind that collective"
)
parser.add_argument("--subgroup", action="store_true", help="the script's collectives use another group")
parser.add_argument("--streams", type=int, default=0, help="how many the script takes from torch's pool")
parser.add_argument("--no-point", action="store_true")
parser.add_argument("--no-set-device", action="store_true")
parser.add_argument("--write-s", type=float, default=0, help="how long a rescue takes")
options = parser.parse_args()
rank, path = int(os.environ["RANK"]), Path(os.environ["HARNESS_DIR"], "ckpt.pt")
gpu, is_first = torch.device("cuda", int(os.environ["LOCAL_RANK"])), os.environ["RENDEZVOUSD_ROUND"] == "1"


class Copy(torch.optim.Optimizer):
    # torch's wrappers of these import its compiler, which takes seconds.
    add_param_group = torch.optim.Optimizer.add_param_group.__wrapped__
    state_dict = torch.optim.Optimizer.state_dict.__wrapped__

    def step(self):
        for weights in self.param_groups[0]["params"]:
            weights.data.copy_(weights.grad)


class Slow:
    """A value that takes long to write."""

    def __deepcopy__(self, _):
        return self

    def __reduce__(self):
        time.sleep(options.write_s)
        return int, ()


def fail():
    time.sleep(0.5)  # rank 0 is in the collective by then
    match options.fault:
        case "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        case "freeze":
            os.kill(os.getpid(), signal.SIGSTOP)
        case "sleep":
            time.sleep(999)
        case "network":
            faults.network_error()


def summed(value, where, step):
    """Return the sum over both ranks. Its fault is due in step 5."""
    tensor, is_due = torch.full((4,), float(value)).to(gpu), is_first and (where, step) == (options.at, 5)
    if is_due:  # only now, because the ranks may start far apart
        dist.set_timeout(datetime.timedelta(seconds=options.timeout), group)
    if is_due and rank == 1:
        fail()
    if options.streams:
        dist.all_reduce(tensor, group=group, async_op=True).wait()  # as DDP does: on NCCL's own stream
    else:
        dist.all_reduce(tensor, group=group)
    if is_due and options.blocks == "read":
        print(f"has read {tensor.cpu().tolist()}")
    if is_due and options.abort:
        threading.Timer(1, group.abort if options.abort == "group" else c10d._abort_process_group).start()
    if is_due and options.blocks == "save":
        torch.save(tensor, io.BytesIO())
    if is_due and options.blocks == "gil":
        tensor.untyped_storage().cpu()
    if is_due and options.blocks == "destroy":
        dist.destroy_process_group()
    return tensor


c10d = dist.distributed_c10d
if not options.no_set_device:
    torch.cuda.set_device(gpu)
dist.init_process_group("nccl", timeout=datetime.timedelta(seconds=options.timeout if options.blocks == "gil" else 600))
group = dist.new_group() if options.subgroup else dist.group.WORLD
model = torch.nn.ParameterDict({"weights": torch.zeros(4).to(gpu)})
optimizer, done = Copy(model.parameters(), {}), 0
if path.exists():
    saved = torch.load(path, map_location="cpu", weights_only=False)
    done = saved["step"]
    print(f"resumes from step {done}: {saved['model']['weights'].tolist()} {saved['loss'].tolist()}\n", end="")
summed(0, "", 0).cpu()  # NCCL connects
summed(0, "start", 5).cpu()
for _ in range(options.streams):
    torch.cuda.Stream()
for step in range(done + 1, 9):
    model["weights"].grad = summed(step, "gradient", step)
    optimizer.step()
    loss = summed(step, "loss", step)
    if options.no_point:
        loss.cpu()
    else:
        rdzv.rescue_point(path, model=model, optimizer=optimizer, step=step, loss=loss, slow=Slow())
dist.destroy_process_group()
