"""A worker that trains with DDP and survives the failure of others: `survivor.py LAST [PAUSE]`.

It writes a line of JSON for each step to the file `steps` of the test, for each round to `rounds`, and at the end to
`ends`. It holds its DDP wrapper until the next one, as most scripts do.

COMPILE=aot_eager compiles the model with this backend of torch.compile.
KEEP=1 uses one process group and one wrapper in all rounds.
FAULTS=2 makes the first two rounds wait for their faults, after 15 and 30 steps.
AGAIN=1 then repeats the whole training without pauses, and writes `again-steps` and so on.

The order `rank-N` makes this rank block in one of the ways of BLOCKS, after a step.
"""

import ctypes
import json
import os
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from inspect import signature
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch._dynamo.utils import counters
from torch.nn.parallel import DistributedDataParallel

import rdzv

# All workers have the same parameters already. Old versions of torch compare them nevertheless.
OPTIONS = {"init_sync": False} if "init_sync" in signature(DistributedDataParallel).parameters else {}
BLOCKS: dict[str, Callable[[], object]] = {
    "another collective": dist.barrier,
    "a receive from any rank": lambda: dist.recv(torch.zeros(1)),
    "a call with the GIL": lambda: ctypes.PyDLL(None).sleep(3600),
}


@dataclass(frozen=True)
class Run:
    """One training from the first step to the last."""

    last: int
    pause_s: float = 0.0
    keep: bool = False
    faults: int = 0
    prefix: str = ""  # of the names of its files

    def write(self, name: str, **values: object) -> None:
        with open(Path(os.environ["HARNESS_DIR"], self.prefix + name), "a") as file:
            file.write(json.dumps({"pid": os.getpid(), **values}) + "\n")


def write_round(run: Run, world: rdzv.World) -> None:
    run.write(
        "rounds",
        node=os.environ["HARNESS_NODE"],
        round=world.round,
        rank=world.rank,
        size=world.size,
        newcomers=world.newcomers,
        committed=world.committed,
        threads=len(os.listdir("/proc/self/task")),
        descriptors=len(os.listdir("/proc/self/fd")),
        pages=int(Path("/proc/self/statm").read_text().split()[1]),
        at=time.time(),
    )


def make_model() -> torch.nn.Module:
    """Return the model as it is before the first step."""
    torch.manual_seed(7)
    layers = [torch.nn.Linear(16, 32), torch.nn.BatchNorm1d(32), torch.nn.Dropout(0.1), torch.nn.Linear(32, 1)]
    return torch.nn.Sequential(*layers)


def make_optimizer(model: torch.nn.Module) -> dict[str, Any]:
    """Return an optimizer and its scheduler by name."""
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    return {"optimizer": optimizer, "scheduler": torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)}


def batch(step: int, rank: int) -> torch.Tensor:
    torch.manual_seed(step * 1000 + rank)
    return torch.rand(8, 16)


def train(run: Run, world: rdzv.World, state: rdzv.State, model: torch.nn.Module) -> None:
    """Make one step, and write it."""
    with world.step(state):
        samples = batch(state.step, world.rank)
        loss = (model(samples) - samples.sum(dim=1, keepdim=True)).square().mean()
        state.optimizer.zero_grad()
        loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        state.optimizer.step()
        state.scheduler.step()
    run.write(
        "steps",
        round=world.round,
        rank=world.rank,
        size=world.size,
        step=state.step,
        loss=loss.item(),
        graphs=counters["stats"]["unique_graphs"],
    )
    if (order := Path(os.environ["HARNESS_DIR"], "orders", f"rank-{world.rank}")).exists():
        block = BLOCKS[order.read_text()]
        order.unlink()
        block()


def main(training: Callable[[Run], None]) -> None:
    last, pause_s = int(sys.argv[1]), float(sys.argv[2]) if len(sys.argv) > 2 else 0.0
    training(Run(last, pause_s, keep="KEEP" in os.environ, faults=int(os.environ.get("FAULTS", "0"))))
    if "AGAIN" in os.environ:
        training(Run(last, prefix="again-"))


def train_in_rounds(run: Run) -> None:
    model = make_model()
    compiled = torch.compile(model, backend=os.environ["COMPILE"]) if "COMPILE" in os.environ else model
    state = rdzv.State(model=model, **make_optimizer(model), step=0)
    options = {"enable_reconfigure": True} if run.keep else {}
    ddp = None
    for world in rdzv.rounds(state):
        with world.process_group("gloo", **options):
            write_round(run, world)
            if ddp is None or not run.keep:
                ddp = DistributedDataParallel(compiled, **OPTIONS)
            while state.step < run.last:
                while world.round <= run.faults and state.step == 15 * world.round:
                    world.check()
                    time.sleep(0.01)
                train(run, world, state, ddp)
                time.sleep(run.pause_s)
    digest = sum(p.detach().double().sum().item() for p in model.parameters())
    run.write("ends", rank=world.rank, digest=digest)


if __name__ == "__main__":
    main(train_in_rounds)
