"""Eight steps with the holder of shards. In the first round, rank 1 misses the all-reduce of step 5: kill or abort.

Kernels do nothing, so the update copies the summed gradient. After step N the weights are 2 N, and N is a wrong sum.
With `update`, that all-reduce is a part of the update, as in DeepSpeed.
With `subgroup`, it uses another group, as FSDP2 may.
"""

import os
import signal
import sys
import threading
import time
from pathlib import Path

import torch
import torch.distributed as dist

from rdzv.rescue.storage.places import slots
from rdzv.rescue.storage.places.files import Files
from rdzv.rescue.storage.places.folder import Folder
from rdzv.rescue.worker import launcher_link, messages
from rdzv.rescue.worker.files.writer import Contents
from rdzv.rescue.worker.stores.slots.filler import SlotFiller
from rdzv.rescue.worker.stores.slots.finding import Search
from rdzv.rescue.worker.stores.slots.parts import ShardTensors
from rdzv.rescue.worker.stores.slots.store import SlotStore
from rdzv.rescue.worker.stores.store import FinishedStep
from rdzv.state.changes import Probe
from rdzv.state.exchange import Exchange

rank, training = int(os.environ["RANK"]), os.path.join(os.environ["HARNESS_DIR"], "training")
torch.cuda.set_device(gpu := torch.device("cuda", int(os.environ["LOCAL_RANK"])))
dist.init_process_group("nccl")
group = dist.new_group() if "subgroup" in sys.argv else dist.group.WORLD


model, ranks, done = torch.nn.ParameterDict({"weights": torch.zeros(4).to(gpu)}), Exchange(), 0
launcher_link.send(messages.Uses(training))
search = Search(training, ranks)
if search.newest is not None:
    done = search.newest.name.step
    print(f"resumes from step {done}: {search.newest.own.tensor(('weights', '')).tolist()}\n", end="")
# They are replicas, so the shard of rank 0 alone would be a snapshot.
parts = ShardTensors(found={("weights", ""): model["weights"]}, replicas=(0, 1))
filler = SlotFiller(Files(training), slots.of_this_worker(), parts, ranks, search.start(resumes=True))
holder = SlotStore(Folder(Path(training)), ranks, filler)


def summed(step):
    is_due = step == 5 and os.environ["RENDEZVOUSD_ROUND"] == "1"
    if is_due and rank == 1:
        time.sleep(0.5 if "kill" in sys.argv else 999)
        os.kill(os.getpid(), signal.SIGKILL)
    dist.all_reduce(tensor := torch.full((4,), float(step)).to(gpu), group=group)
    if is_due and "abort" in sys.argv:
        threading.Timer(0.5, group.abort).start()
    return tensor


def read():
    return Contents({"": {"ranks": {0: {}, 1: {}}}}, finite=[])


for step in range(done + 1, 9):
    gradient = None if "update" in sys.argv else summed(step)
    holder.begin_update(lambda _: None)
    model["weights"].data.copy_(summed(step) if gradient is None else gradient)
    holder.end_update(FinishedStep(step=step, target=Path(training), probe=Probe((), ()), read=read), is_settled=True)
holder.close()
dist.destroy_process_group()
