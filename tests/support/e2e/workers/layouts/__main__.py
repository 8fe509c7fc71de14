"""Many trainings in one job: FOLDER FAULTS KIND:LAYOUT...

KIND is a module of this folder, and FAULTS a list such as `worker-3,node-7`. Each rank writes a digest for each one.
"""

import hashlib
import importlib
import os
import sys
from pathlib import Path

import torch
import torch.distributed as dist

from rdzv.rescue.worker.stores.slots import pace
from tests.support.e2e.workers.layouts.common import DEVICE, RANK, Faults

KINDS = {kind: importlib.import_module(f"{__package__}.{kind}") for kind in (it.split(":")[0] for it in sys.argv[3:])}
pace.FREE_S, pace.rest_s = 60.0, lambda *_, **__: 0  # each step is copied and written
if DEVICE.type == "cuda":
    importlib.import_module("tests.cuda.kernels").install()
    torch.cuda.set_device(DEVICE)
dist.init_process_group("gloo" if DEVICE.type == "cpu" else "cuda:nccl,cpu:gloo")
for number, name in enumerate(sys.argv[3:]):
    (folder := Path(sys.argv[1], name.replace(":", "-"))).mkdir(parents=True, exist_ok=True)
    if (folder / "result").exists():
        continue
    os.chdir(folder)
    print(f"training {name}", flush=True)
    torch.manual_seed(0)
    kind, _, layout = name.partition(":")
    digest = hashlib.sha256()
    # Each has a model of another width, so it is recognised although a later round leaves out the earlier ones.
    for model in KINDS[kind].train(layout.split("+"), 132 + 4 * number, Faults(sys.argv[2].split(","))):
        for tensor in (*model.parameters(), *model.buffers()):
            own = tensor.to_local() if hasattr(tensor, "to_local") else getattr(tensor, "ds_tensor", tensor)
            own = own.detach().cpu()
            assert own.isfinite().all()
            digest.update(own.to(torch.complex64).numpy().tobytes())
    dist.all_gather_object(digests := [None] * dist.get_world_size(), digest.hexdigest())
    if RANK == 0:
        Path("result").write_text(repr(digests))
    dist.barrier()
dist.destroy_process_group()
