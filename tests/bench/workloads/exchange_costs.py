"""python exchange_costs.py RANKS: the CPU time of a rank for one exchange of ResNet-50's small state, in ms.

The group is torch's fake one. The time in which it fills the table stands for the network, and is left out.
"""

import json
import sys
import time

import torch
import torch.distributed as dist
from torch.testing._internal.distributed.fake_pg import FakeStore

from rdzv.state import generators, tensors
from rdzv.state.exchange import Exchange
from rdzv.state.modules import ModuleTensors

STEPS = 60
STAGES = ((64, 3), (128, 4), (256, 6), (512, 3))
CHANNELS = [64, *(it for width, blocks in STAGES for it in [width, width, 4 * width] * blocks + [4 * width])]


def fill(table, row):
    began_at = time.thread_time()
    table.view(-1, len(row)).copy_(row)
    network.append(time.thread_time() - began_at)


def read(has_buffers):
    buffers = tensors.pack(model.buffers(small=True))
    return {"random": generators.read()} | ({"buffers": buffers} if has_buffers else {})


torch.set_num_threads(1)
dist.init_process_group("fake", rank=0, world_size=int(sys.argv[1]), store=FakeStore())
dist.all_gather_single = fill
model, ranks, times = ModuleTensors(torch.nn.Sequential(*map(torch.nn.BatchNorm2d, CHANNELS))), Exchange(), []
for _ in range(STEPS):
    network, began_at = [], time.thread_time()
    last = ranks.gather(read)
    times.append(1000 * (time.thread_time() - began_at - sum(network)))
print(json.dumps(sorted(times)[STEPS // 2]))
