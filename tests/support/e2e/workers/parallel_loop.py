"""python -m tests.support.e2e.workers.parallel_loop FOLDER SHARDING [WORD...]: a loop with DTensors and no code to
resume.

SHARDING  tp: tensor parallelism alone, beside plain weights that drift apart
          2d: with FSDP2; two ranks share a layer, or with the word `widens` all ranks after round 1
          apart: two ranks share a layer, and nothing keeps these pairs equal
          fsdp2, and columns, which cuts the second dimension
          hsdp: its replicas begin with different weights
A word like `update-4` kills the last rank once, at this place of step 4. With `stop-4`, the job gets to that step and
waits for the order `go`. With `oracle`, each step is saved by torch.distributed.checkpoint, or compared with such a
save of an earlier round.
"""

import hashlib
import os
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor, Partial, Replicate, Shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, SequenceParallel, parallelize_module
from torch.utils.data import DataLoader, DistributedSampler

import rdzv
from rdzv.rescue.worker.stores.slots import pace

folder, sharding, words = Path(sys.argv[1]), sys.argv[2], sys.argv[3:]
folder.mkdir(exist_ok=True)
os.chdir(folder)
pace.FREE_S = 60.0  # each step is copied
dist.init_process_group("gloo")
rank, size = dist.get_rank(), dist.get_world_size()
torch.manual_seed(rank if sharding == "hsdp" else 0)
WIDTH = 12 if sharding == "columns" else 7  # FSDP2 cuts only the first dimension unevenly
layers = {
    "first": nn.Linear(12, 12),
    "drop": nn.Dropout(0.2),
    "norm": nn.LayerNorm(12),
    "up": nn.Linear(12, WIDTH),
    "tanh": nn.Tanh(),
    "down": nn.Linear(WIDTH, 12),
}
if sharding == "apart":  # all its weights are DTensors
    del layers["first"], layers["norm"]
model = nn.Sequential()
for name, layer in layers.items():
    model.add_module(name, layer)
samples = torch.randn(48, 4, 12, generator=torch.Generator().manual_seed(0))

is_wide = "widens" in words and os.environ["RENDEZVOUSD_ROUND"] != "1"
width = {"tp": size, "2d": size if is_wide else 2, "apart": 2, "hsdp": 2}.get(sharding, 1)
mesh = init_device_mesh("cpu", (size // width, width), mesh_dim_names=("data", "tensor"))
if sharding in ("tp", "2d", "apart"):
    plan = {"up": ColwiseParallel(use_local_output=False), "down": RowwiseParallel()}
    if sharding == "tp":  # the gradient of its weights is Partial
        plan["norm"] = SequenceParallel(use_local_output=True)
        plan["up"] = ColwiseParallel(input_layouts=Shard(1), use_local_output=False)
    parallelize_module(model, mesh["tensor"], plan)
if sharding == "tp":
    model.down.share = nn.Parameter(DTensor.from_local(torch.rand(12) + rank, mesh["tensor"], [Partial()]), False)
    model.down.bias = nn.Parameter(DTensor.from_local(torch.rand(12) + rank, mesh["tensor"], [Replicate()]))
elif sharding != "apart":
    cut = {"shard_placement_fn": lambda it: Shard(it.ndim - 1)} if sharding == "columns" else {}
    for part in (model.up, model):
        fully_shard(part, mesh=mesh if sharding == "hsdp" else mesh["data"], **cut)
torch.manual_seed(1 + rank)
trained = [it for it in model.parameters() if it.requires_grad]
optimizer = torch.optim.AdamW(trained, 0.01)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
readers, reader = (size, rank) if sharding == "hsdp" else (size // width, rank // width)
loader = DataLoader(samples, 12 // readers, sampler=(sampler := DistributedSampler(samples, readers, reader)))


def note(name, line):
    if rank == 0:
        with Path(name).open("a") as file:
            file.write(f"{line}\n")


def pass_place(place):
    if (word := f"{place}-{state.step}") in words and rank == size - 1 and not Path(word).exists():
        Path(word).touch()
        os.kill(os.getpid(), signal.SIGKILL)


def tensors():
    getattr(model, "reshard", lambda: None)()
    found = dict(model.named_parameters())
    return found | {f"{name} {key}": it for name in found for key, it in optimizer.state.get(found[name], {}).items()}


def digest(found):
    local = (it.to_local() if isinstance(it, DTensor) else it for it in found.values())
    return hashlib.sha256(b"".join(it.detach().numpy().tobytes() for it in local)).hexdigest()[:10]


def of_all_ranks(mine):
    dist.all_gather_object(found := [None] * size, mine)
    return found


def ask_oracle():
    import torch.distributed.checkpoint as dcp

    found = {name: it.detach() for name, it in tensors().items()}
    if not of_all_ranks(Path(f"oracle-{state.step}").exists())[0]:
        dcp.save(found, checkpoint_id=f"oracle-{state.step}")
        return
    dcp.load(loaded := {name: torch.zeros_like(it) for name, it in found.items()}, checkpoint_id=f"oracle-{state.step}")
    note("compared", f"{state.step} {all(of_all_ranks(digest(loaded) == digest(found)))}")


state = rdzv.State(model=model, optimizer=optimizer, scheduler=scheduler, losses=0.0)
for epoch in rdzv.epochs(state, range(3)):
    sampler.set_epoch(epoch)
    for _, batch in rdzv.batches(state, loader):
        if "oracle" in words and f"stop-{state.step}" in words:
            ask_oracle()
        model(batch).square().mean().backward()
        pass_place("update")
        optimizer.step()
        optimizer.zero_grad()
        scheduler.step()
        state.step += 1
        note("steps", state.step)
        with Path(f"rounds-of-steps-{rank}").open("a") as file:
            print(os.environ["RENDEZVOUSD_ROUND"], file=file)
        if "oracle" in words:
            ask_oracle()
        while f"stop-{state.step}" in words and not Path(os.environ["HARNESS_DIR"], "orders", "go").exists():
            time.sleep(0.01)
    model.eval()
    with torch.no_grad():
        pass_place("evaluation")
        state.losses += model(samples).square().mean().item()
    model.train()
pass_place("end")
note("result", of_all_ranks((digest(tensors()), state.losses, torch.rand(1).item())))
dist.destroy_process_group()
