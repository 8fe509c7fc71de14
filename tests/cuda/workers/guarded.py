"""Guard the updates of a model on a GPU, with a wait before each as in a trainer. Step 8 has a NaN."""

import sys

import torch

from rdzv.page import mine
from rdzv.page.layout import Word
from rdzv.rescue import speed_probe
from rdzv.rescue.sentinel import Guarded, Sentinel
from tests.cuda import kernels

kernels.install()
speed_probe.EVERY_S = 0
model = torch.nn.Linear(4, 4).cuda()
optimizer, inputs = torch.optim.SGD(model.parameters(), 0.1), torch.ones(4).cuda()
sentinel = Sentinel(Guarded(model=model, step=lambda: step, store=lambda: sys.exit(f"refused {step}"), checksum=int))
for step in range(1, 10):
    (model(inputs).sum() * (torch.nan if step == 8 else 1)).backward()
    before = kernels.waits()
    sentinel.look_ahead()
    torch.cuda.synchronize()
    optimizer.step()
    print(f"step {step}: {kernels.waits() - before} waits, GPU {mine.page().words[Word.DEVICE] & 1}")
