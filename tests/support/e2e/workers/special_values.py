"""Values that belong to one process group, in a job whose rank 1 dies at step 7: `special_values.py KIND`."""

import os
import signal
import sys
from pathlib import Path

import torch
import torch.distributed.checkpoint as dcp
from torch.distributed.optim import ZeroRedundancyOptimizer

import rdzv

FOLDER = Path(os.environ["HARNESS_DIR"])


def train(world, state, after_step):
    ddp = torch.nn.parallel.DistributedDataParallel(state.model)
    print(f"round {world.round} begins with step {state.step}\n", end="")
    while state.step < 10:
        with world.step(state):
            if (world.round, world.rank, state.step) == (1, 1, 7):
                os.kill(os.getpid(), signal.SIGKILL)
            state.optimizer.zero_grad()
            ddp(torch.rand(8)).sum().backward()
            state.optimizer.step()
        if state.step % 5 == 0:
            after_step(state)


def make_model():
    return torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.Linear(8, 8))


def save_in_another_process(state):
    kind = dcp.state_dict_saver.AsyncCheckpointerType.PROCESS
    dcp.async_save(
        state.model.state_dict(), checkpoint_id=FOLDER / str(state.step), async_checkpointer_type=kind
    ).result()


def with_async_save():
    model = make_model()
    state = rdzv.State(model=model, optimizer=torch.optim.SGD(model.parameters()))
    for world in rdzv.rounds(state):
        with world.process_group("gloo"):
            train(world, state, save_in_another_process)


def with_zero():
    state = rdzv.State()

    def save(state):
        state.optimizer.consolidate_state_dict()
        if torch.distributed.get_rank() == 0:
            with rdzv.publish(FOLDER / f"sharded-{state.step}.pt") as temporary:
                torch.save((state.model.state_dict(), state.optimizer.state_dict()), temporary)
        state.save(FOLDER / "rest.pt")

    def load(model, optimizer):
        if step := state.restore(FOLDER / "rest.pt"):
            for value, saved in zip((model, optimizer), torch.load(FOLDER / f"sharded-{step}.pt"), strict=True):
                value.load_state_dict(saved)
        return step

    for world in rdzv.rounds(state):
        with world.process_group("gloo"):
            model = make_model()
            state.load(load, model=model, optimizer=ZeroRedundancyOptimizer(model.parameters(), torch.optim.Adam))
            train(world, state, save)
    print("steps of Adam:", {int(it["step"]) for it in state.optimizer.optim.state.values()})


if __name__ == "__main__":
    {"async_save": with_async_save, "zero": with_zero}[sys.argv[1]]()
