"""Ten steps in `rdzv.rounds()` with NCCL. In the first round, the last rank has a fault before step 5."""

import argparse
import os
import signal
import time
from pathlib import Path

import faults
import torch
import torch.distributed as dist

import rdzv

parser = argparse.ArgumentParser()
parser.add_argument("fault", choices=["none", "kill", "network", "init", "transfer"])
parser.add_argument("--backend", default=None)
parser.add_argument("--device-id", action="store_true", help="name the GPU to the group, and do not select it")
parser.add_argument(
    "--saves", choices=["publish", "phase", "is_current", "unguarded", "unguarded-copy"], help="before step 5"
)
options = parser.parse_args()
device, born = torch.device("cuda", int(os.environ["LOCAL_RANK"])), int(os.environ["RENDEZVOUSD_ROUND"])
folder = Path(os.environ["HARNESS_DIR"])


def die(*_):
    os.kill(os.getpid(), signal.SIGKILL)


def save(world):
    whole = torch.zeros(world.size).to(device)
    dist.all_gather_single(whole, state.weights[:1])
    path = folder / f"saved-{world.round}.pt"
    if world.rank != 0:
        return
    (folder / "gathers").touch()
    if options.saves == "publish":
        with rdzv.publish(path) as temporary:
            torch.save(whole, temporary)
    elif options.saves == "phase":
        with rdzv.phase("checkpoint"):
            torch.save(whole, path)
    elif options.saves == "unguarded-copy":
        torch.save(whole.cpu(), path)
    elif options.saves == "unguarded" or rdzv.is_current():
        torch.save(whole, path)


if born == 2 and options.fault == "init":
    faults.die_in_init()
if born == 2 and options.fault == "transfer":
    dist.batch_isend_irecv = die
if not options.device_id:
    torch.cuda.set_device(device)
state = rdzv.State(weights=torch.full((1 << 18,), float(born)).to(device), seen=rdzv.PerRank([]))
for world in rdzv.rounds(state):
    with world.process_group(options.backend, **({"device_id": device} if options.device_id else {})):
        print(f"round {world.round}: rank {world.rank}, born in {born}, begins with step {state.step}\n", end="")
        while state.step < 10:
            if (state.step, world.rank, world.round) == (5, world.size - 1, 1) and options.fault != "none":
                while options.saves and not (folder / "gathers").exists():
                    time.sleep(0.01)
                (faults.network_error if options.fault == "network" else die)()
            if options.saves and state.step == 5:
                save(world)
            with world.step(state):
                state.seen.append(world.rank)
                dist.all_reduce(torch.ones(1).to(device))
is_right = state.weights.cpu().eq(1).all() and state.seen == [world.rank] * 10
print(f"rank {world.rank}, born in {born}, has {'finished' if is_right else 'a wrong state'}\n", end="")
