"""Takes longer than `slow_but_healthy.py SECONDS` between reports in all the ways that are no hang."""

import sys
import time

import torch
import torch.distributed as dist

import rdzv

long_s = 2 * float(sys.argv[1])


def compiler(graph, _):
    time.sleep(long_s * dist.get_rank())
    return graph


dist.init_process_group("gloo")
double = torch.compile(lambda x: 2 * x, backend=compiler) if "compile" in sys.argv else None
with rdzv.phase("load"):
    pass
time.sleep(long_s)
for step in range(6):
    if step == 4 and dist.get_rank() == 0:
        with rdzv.phase("evaluation", timeout=600):
            time.sleep(long_s)
    dist.all_reduce(double(torch.ones(1)) if double and step == 5 else torch.ones(1))
    rdzv.progress(step=step)
rdzv.progress(done=True)
rdzv.progress()
time.sleep(long_s)
