"""Eight steps with the keeper of shards. In the first round, rank 1 misses the all-reduce of step 5: kill or abort.

Kernels do nothing, so the update copies the summed gradient. After step N the weights are 2 N, and N is a wrong sum.
"""

import os
import signal
import sys
import threading
import time
from types import SimpleNamespace

import torch
import torch.distributed as dist

from rdzv.rescue.shards import slots
from rdzv.rescue.shards.files import Files
from rdzv.rescue.shards.finding import Search
from rdzv.rescue.shards.keeper import Keeper
from rdzv.rescue.shards.parts import Parts
from rdzv.state.exchange import Exchange
from rdzv.state.modules import ModuleTensors

rank, training = int(os.environ["RANK"]), os.path.join(os.environ["HARNESS_DIR"], "training")
torch.cuda.set_device(gpu := torch.device("cuda", int(os.environ["LOCAL_RANK"])))
dist.init_process_group("nccl")


class OnGpu(Parts):
    def obstacle(self):
        return ""


model, ranks, done = torch.nn.ParameterDict({"weights": torch.zeros(4).to(gpu)}), Exchange(), 0
search = Search(training, ranks)
if search.newest is not None:
    done = search.newest.plan.name.step
    print(f"resumes from step {done}: {search.newest.own.tensor(('weights', '')).tolist()}\n", end="")
parts = OnGpu(ModuleTensors(model), SimpleNamespace(param_groups=[{"params": [model["weights"]]}], state={}))
keeper = Keeper(Files(training), slots.of_this_worker(), parts, ranks, search.start(resumes=True))
for step in range(done + 1, 9):
    if step == 5 and os.environ["RENDEZVOUSD_ROUND"] == "1":
        if rank == 1:
            time.sleep(0.5 if sys.argv[1] == "kill" else 999)
            os.kill(os.getpid(), signal.SIGKILL)
        elif sys.argv[1] == "abort":
            threading.Timer(0.5, dist.group.WORLD.abort).start()
    dist.all_reduce(gradient := torch.full((4,), float(step)).to(gpu))
    keeper.before_update()
    model["weights"].data.copy_(gradient)
    keeper.mark()
    keeper.end_step(step, lambda: {"ranks": {rank: {}}})
keeper.close()
dist.destroy_process_group()
