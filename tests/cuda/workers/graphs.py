"""A loop that captures a CUDA graph after two steps.

Words: `whole` captures the update too, `early` captures before the loop, `point` has a rescue point in the place of
rdzv.batches(), `kill` fails in step 8, and `reads` reads the loss inside the capture.
"""

import functools
import os
import sys

import torch

import rdzv
from tests.cuda import kernels

kernels.install()
os.chdir(sys.argv[1])
words = sys.argv[2:]
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Dropout(0.2)).cuda()
optimizer = torch.optim.SGD(model.parameters(), 0.05)
inputs = torch.ones(2, 4).cuda()


def compute():
    optimizer.zero_grad()
    loss = model(inputs).square().mean()
    loss.backward()
    if "reads" in words:
        loss.item()
    if "whole" in words:
        optimizer.step()


@functools.cache
def graph():
    with torch.cuda.graph(made := torch.cuda.CUDAGraph()):
        compute()
    return made


if "early" in words:
    graph()
state = rdzv.State(model=model, optimizer=optimizer)
for step, _ in enumerate(range(12)) if "point" in words else rdzv.batches(state, range(12)):
    inputs.copy_(torch.randn(2, 4))
    if step >= 2 or "early" in words:
        graph().replay()
    else:
        compute()
    if "whole" not in words:
        optimizer.step()
    if "point" in words:
        rdzv.rescue_point("last.pt", model=model, optimizer=optimizer, step=step + 1)
    if "kill" in words and step == 7 and os.environ["RENDEZVOUSD_ROUND"] == "1":
        os.kill(os.getpid(), 9)
print("weights", model[0].weight.tolist())
