"""Guard the updates of a model on a GPU, with a wait before each as in a trainer. Step 6 has a spike, and 8 a NaN."""

import sys
from types import SimpleNamespace

import torch

from rdzv.page import mine
from rdzv.page.layout import Word
from rdzv.rescue.worker.guards import speed_probe
from rdzv.rescue.worker.guards.non_finite import Guarded, NonFiniteGuard
from rdzv.state.guard import StepGuard
from tests.cuda import kernels

kernels.install()
speed_probe.EVERY_S = 0
model = torch.nn.Linear(4, 4).cuda()
optimizer, inputs = torch.optim.SGD(model.parameters(), 0.1), torch.ones(4).cuda()
store = SimpleNamespace(is_armed=True, guard=StepGuard(), arrive=lambda: sys.exit(f"refused {step}"))
sentinel = NonFiniteGuard(Guarded(model=model, step=lambda: step, store=lambda: store))
for step in range(1, 10):
    (model(inputs).sum() * ({6: 1e30, 8: torch.nan}.get(step, 1))).backward()
    before = kernels.waits()
    sentinel.look_ahead()
    torch.cuda.synchronize()
    optimizer.step()
    print(f"step {step}: {kernels.waits() - before} waits, GPU {mine.page().words[Word.DEVICE] & 1}")
