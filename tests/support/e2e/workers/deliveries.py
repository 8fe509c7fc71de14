"""python -m tests.support.e2e.workers.deliveries FOLDER: two ranks stand for nodes, and their directories for their
disks."""

import json
import os
import sys
from pathlib import Path
from unittest.mock import Mock, patch

import torch.distributed as dist

from rdzv.api import worker
from rdzv.rescue.storage.places.folder import Folder
from rdzv.rescue.worker.drivers.script_checkpoint import outbox
from rdzv.state.exchange import Exchange

dist.init_process_group("gloo")
(disk := Path(sys.argv[1], str(rank := dist.get_rank()))).mkdir()
os.chdir(disk)
STEM, FILE = Path("hidden/ckpt"), Path("ckpt/weights")
os.environ |= {"LOCAL_RANK": "0", worker.RESCUE_JOB: json.dumps({"trainings": [str(STEM)]})}
outbox.CHUNK_BYTES = 4
FILE.parent.mkdir()
FILE.write_text("own")


def train(rescued=""):
    folder = outbox.WithOutbox(STEM, Exchange())
    if rescued and rank == 1:
        with folder.publish(FILE.parent) as new:
            new.mkdir()
            (new / FILE.name).write_text(rescued)
            (new / "empty").touch()
    return folder.outbox


def restart(case, box):
    outbox.deliver(box)
    print(f"{case}: {FILE.read_text()}\n", end="")
    dist.barrier()


restart("copied", train("the first"))
with patch.object(outbox, "flush", side_effect=None if rank else OSError("no space")):
    restart("a disk is full", train("the second"))
train("the third")
restart("trained past it", train())
if rank == 0:
    Folder(STEM).drop()
restart("a node lacks it", train())
box = train("the fourth")
with patch.object(Folder, "note_rescue", Folder.note_rescue if rank else Mock(side_effect=OSError("no space"))):
    restart("a rename fails", box)
dist.destroy_process_group()
