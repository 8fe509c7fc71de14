"""Train with rdzv.StepSampler, in float64: `resized.py FOLDER [STEP:SIZE...]`.

Before each of these steps, the training waits until the world has that size. It resumes from a checkpoint, or from the
state in memory.
"""

import json
import sys
import time
from pathlib import Path

import torch
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, TensorDataset

import rdzv

folder, sizes = Path(sys.argv[1]), dict(map(int, it.split(":")) for it in sys.argv[2:])
torch.set_default_dtype(torch.float64)
torch.manual_seed(0)
inputs = torch.randn(101, 4)
dataset = TensorDataset(torch.arange(101), inputs, inputs.sum(1, keepdim=True).sin())
model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Tanh(), torch.nn.Linear(8, 1))
optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
sampler = rdzv.StepSampler(dataset, global_batch=25, micro_batch=4, epochs=3)
loader = DataLoader(dataset, batch_sampler=sampler)
state = rdzv.State(model=model, optimizer=optimizer)
for world in rdzv.rounds(state):
    with world.process_group("gloo"):
        if not state.step and (folder / "saved.pt").exists():
            state.step, weights, moments = torch.load(folder / "saved.pt")
            model.load_state_dict(weights)
            optimizer.load_state_dict(moments)
        ddp = DistributedDataParallel(model)
        for step in sampler.steps(loader, start=state.step):
            if sizes.get(step.number, world.size) != world.size:
                if world.rank == 0:
                    torch.save((state.step, model.state_dict(), optimizer.state_dict()), folder / "saved.pt")
                    (folder / f"waits-{step.number}").touch()
                while True:
                    world.check()
                    time.sleep(0.02)
            with world.step(state):
                optimizer.zero_grad()
                trained = []
                for (indices, x, y), weight in step.micro_batches(ddp):
                    (torch.nn.functional.mse_loss(ddp(x), y) * weight).backward()
                    trained += indices.tolist() if weight else []
                optimizer.step()
            with (folder / "trained.jsonl").open("a") as file:
                print(json.dumps([step.number, world.size, trained]), file=file)
        if world.rank == 0:
            torch.save(torch.nn.utils.parameters_to_vector(model.parameters()).detach(), folder / "result.pt")
