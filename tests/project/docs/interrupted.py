"""Run a script, print its weights and a random number after each update, and kill rank 1 once.

The arguments are the update of the first round at which rank 1 dies, and the script.
"""

import hashlib
import itertools
import os
import runpy
import signal
import sys
import time

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

FATAL_UPDATE, SCRIPT = int(sys.argv[1]), sys.argv[2]
ROUND, RANK = os.environ["RENDEZVOUSD_ROUND"], os.environ["RANK"]
updates = itertools.count(1)


def after_update(optimizer, *_):
    if not optimizer.state or hasattr(optimizer, "optimizer"):  # a wrapper of Accelerate or Lightning
        return
    weights = [weight.detach().flatten() for group in optimizer.param_groups for weight in group["params"]]
    digest = hashlib.sha256(torch.cat(weights).numpy().tobytes()).hexdigest()
    step = int(next(iter(optimizer.state.values()))["step"])
    if RANK == "0":
        print(f"round {ROUND} step {step} weights {digest} random {torch.rand(1).item()}", flush=True)
    if (ROUND, RANK, next(updates)) == ("1", "1", FATAL_UPDATE):
        os.kill(os.getpid(), signal.SIGKILL)
    time.sleep(0.01)  # leaves time to stop the job


register_optimizer_step_post_hook(after_update)
runpy.run_path(SCRIPT, run_name="__main__")
