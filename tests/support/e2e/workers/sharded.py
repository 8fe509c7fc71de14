"""A worker that trains a sharded model (FSDP2) and survives the failure of others: `-m
tests.support.e2e.workers.sharded LAST [PAUSE]`. It writes the same files as survivor.py. Two ranks share a replica of
the model.

CHECKPOINTS=10 saves a checkpoint after each ten steps and at the end, and loads the last one if the state is lost.

DIE=1: In round 1, rank 3 dies when all workers have the gradients of step 10, and only rank 2 knows that. In round 2,
the worker that replaces it dies while the others send it the state.
"""

import os
import signal
import time
from pathlib import Path
from typing import Any

import torch
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import rdzv
from rdzv.inprocess import remade
from rdzv.inprocess.copies import Copies
from rdzv.inprocess.meeting import StepPhase
from tests.support.e2e.workers.survivor import Run, main, make_model, make_optimizer, train, write_round

SHARD = 2
DIRECTORY = Path(os.environ["HARNESS_DIR"])
CHECKPOINTS = DIRECTORY / "checkpoints"


def make_sharded(world: rdzv.World) -> torch.nn.Module:
    """Return a new model that is sharded over the workers of this round."""
    mesh = init_device_mesh("cpu", (world.size // SHARD, SHARD), mesh_dim_names=("replicate", "shard"))
    model = make_model()
    for layer in (*model.children(), model):
        if list(layer.parameters()):
            fully_shard(layer, mesh=mesh)
    return model


def contents(model: torch.nn.Module, optimizer: torch.optim.Optimizer, scheduler: Any) -> dict[str, Any]:
    of_model, of_optimizer = get_state_dict(model, optimizer)
    return {"model": of_model, "optimizer": of_optimizer, "scheduler": scheduler.state_dict()}


def load_checkpoint(model: torch.nn.Module, optimizer: torch.optim.Optimizer, scheduler: Any) -> int:
    """Load the last checkpoint, and return its step."""
    last = max((int(path.parent.name) for path in CHECKPOINTS.glob("*/.metadata")), default=0)
    if last:
        loaded = contents(model, optimizer, scheduler)
        dcp.load(loaded, checkpoint_id=CHECKPOINTS / str(last))
        set_state_dict(model, optimizer, model_state_dict=loaded["model"], optim_state_dict=loaded["optimizer"])
        scheduler.load_state_dict(loaded["scheduler"])
    return last


def die() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


def prepare_deaths(world: rdzv.World, state: rdzv.State) -> None:
    """Replace functions that all workers call."""
    exchange = Copies.__call__

    def exchange_or_die(self: Copies, point: StepPhase, step: int, copy: Any) -> Any:
        table = exchange(self, point, step, copy)
        if (world.round, point, step) == (1, StepPhase.COMMIT, 10):
            (DIRECTORY / f"has-gradients-{world.rank}").touch()
            while world.rank == 3 and len(list(DIRECTORY.glob("has-gradients-*"))) < world.size:
                time.sleep(0.01)
            if world.rank == 3:
                die()
            while world.rank != 2:
                world.check()
                time.sleep(0.01)
        return table

    if world.round == 1:
        Copies.__call__ = exchange_or_die
    elif world.round == 2 and world.rank == 3:
        remade._fill = lambda *_: die()


def train_in_rounds(run: Run) -> None:
    every = int(os.environ.get("CHECKPOINTS", "0"))
    state = rdzv.State(step=0)
    for world in rdzv.rounds(state):
        if "DIE" in os.environ:
            prepare_deaths(world, state)
        with world.process_group("gloo"):
            write_round(run, world)
            model = make_sharded(world)
            values = {"model": model, **make_optimizer(model)}
            state.load(load_checkpoint if every else None, **values)
            while state.step < run.last:
                train(run, world, state, model)
                if every and (state.step == run.last or state.step % every == 0):
                    dcp.save(contents(**values), checkpoint_id=CHECKPOINTS / str(state.step))
                time.sleep(run.pause_s)
    run.write("ends", rank=world.rank)


main(train_in_rounds)
