"""A training that goes bad without dying: gone_bad.py FOLDER loop|point|trainer|plain [WORD[=VALUE]...]

fsdp, fsdp1, hsdp=SHARDS    how a loop shards its model
nan=STEP,...  rank 1 computes a NaN in each of the first rounds, or with `always` in all
cuda          it runs on the stand-in GPUs, and prints how often step 6 waits for them
saves=STEP    rank 0 saves its weights up to this step, without state_dict()
flip=STEP     a weight of rank 0 changes in round 1
slow=WHAT     node b has a slow `device` or slow `data`, or does more `work`
healthy       a long set-up, fp16 with overflows, accumulation, masked and uneven batches, and logging on rank 0
steps=N       their number
"""

import importlib
import os
import random
import sys
import time
import zlib
from itertools import islice
from pathlib import Path

import torch
import torch.distributed as dist

import rdzv

FOLDER, KIND = Path(sys.argv[1]), sys.argv[2]
WORDS = dict(it.partition("=")[::2] for it in sys.argv[3:])
RANK, ROUND, SIZE = (int(os.environ[it]) for it in ("RANK", "RENDEZVOUSD_ROUND", "WORLD_SIZE"))
STEPS, HEALTHY = int(WORDS.get("steps", 14)), "healthy" in WORDS
NANS, DEVICE = WORDS.get("nan", "").split(","), "cuda" if "cuda" in WORDS else "cpu"
SLOW = WORDS.get("slow") if os.environ.get("HARNESS_NODE") == "b" else None


class Samples(torch.utils.data.Dataset):
    def __len__(self):
        return 2 * SIZE * STEPS

    def __getitem__(self, index):
        time.sleep(0.2 * (SLOW == "data"))
        return {"inputs": torch.arange(8.0).mul(index).sin(), "labels": index % 4}


class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = torch.nn.Sequential(torch.nn.Linear(8, 64), torch.nn.Dropout(0.1), torch.nn.Linear(64, 4))

    def forward(self, inputs, labels):
        step, inputs, labels = present_step(), inputs.to(DEVICE), labels.to(DEVICE)
        if DEVICE == "cuda":
            waits[step] = kernels.waits()
            if step == 7 and 6 in waits:
                print(f"{waits[7] - waits[6]} waits", flush=True)
        time.sleep(0.4 if SLOW in ("device", "work") else 0.05 * ("slow" in WORDS))
        if HEALTHY:
            chance = random.Random(SIZE * step + RANK)
            time.sleep(chance.uniform(0.02, 0.1) + 0.01 * (RANK == 0))
            labels = labels if chance.random() < 0.8 else torch.full_like(labels, -100)
        is_bad = RANK == 1 and str(step) in (NANS if "always" in WORDS else NANS[ROUND - 1 : ROUND])
        return {"loss": torch.nn.functional.cross_entropy(self.layers(inputs), labels) * (torch.nan if is_bad else 1)}


def after_update(step):
    if RANK == 0:
        with (FOLDER / "steps").open("a") as file:
            print(step, file=file)
    if RANK == 0 and step <= int(WORDS.get("saves", 0)):
        with open("saved", "w") as file:
            print(step, all(it.isfinite().all() for it in net.parameters()), file=file)
    if (RANK, ROUND, str(step)) == (0, 1, WORDS.get("flip")):
        for it in net.parameters():
            (it.to_local() if hasattr(it, "to_local") else it).data.view(-1)[1] += 1000


if SLOW == "device":
    mm = torch.mm
    torch.mm = lambda *given, **named: [mm(*given, **named) for _ in range(20)][-1]
if DEVICE == "cuda":
    from rdzv.rescue.worker.stores.slots import pace
    from tests.cuda import kernels

    waits, pace.FREE_S = {}, 60.0  # each step is copied
    kernels.install()
    torch.cuda.set_device(RANK)
dist.init_process_group("gloo" if DEVICE == "cpu" else "nccl")
FOLDER.mkdir(exist_ok=True)
os.chdir(FOLDER)
time.sleep(20 * HEALTHY)
torch.manual_seed(0)
net = Net().to(DEVICE)
if KIND == "trainer":
    import transformers

    class Faults(transformers.TrainerCallback):
        def on_step_end(self, _, state, *__, **___):
            after_update(state.global_step)

    def present_step():
        return trainer.state.global_step + 1

    options = {"use_cpu": True, "ddp_backend": "gloo", "per_device_train_batch_size": 2, "disable_tqdm": True}
    args = transformers.TrainingArguments("out", max_steps=STEPS, save_steps=4, save_total_limit=1, **options)
    trainer = transformers.Trainer(net, args, train_dataset=Samples(), callbacks=[Faults()])
    trainer.train()
else:

    def present_step():
        return index + 1

    if WORDS.keys() & {"fsdp", "hsdp"}:
        from torch.distributed.fsdp import fully_shard

        shape = (SIZE,) if "fsdp" in WORDS else (SIZE // int(WORDS["hsdp"]), int(WORDS["hsdp"]))
        model = fully_shard(net, mesh=dist.init_device_mesh(DEVICE, shape, mesh_dim_names=tuple("ab"[: len(shape)])))
    elif "fsdp1" in WORDS:
        from torch.distributed.fsdp import FullyShardedDataParallel

        model = FullyShardedDataParallel(net, device_id=torch.device(DEVICE), use_orig_params=True)
    else:
        model = torch.nn.parallel.DistributedDataParallel(net)
    optimizer = torch.optim.AdamW(net.parameters(), 0.01)
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0**20, growth_interval=3, enabled=HEALTHY)
    loader = torch.utils.data.DataLoader(Samples(), 2, sampler=torch.utils.data.DistributedSampler(Samples()))
    state = rdzv.State(model=model if "fsdp1" in WORDS else net, optimizer=optimizer, scaler=scaler)
    saved, is_sharded = {"model": net, "step": 0}, model is net
    if KIND == "point" and os.path.exists("checkpoint"):
        if is_sharded:
            importlib.import_module("torch.distributed.checkpoint").load(saved, checkpoint_id="checkpoint")
        else:
            net.load_state_dict((saved := torch.load("checkpoint"))["model"])
    for index, batch in (
        rdzv.batches(state, loader) if KIND == "loop" else islice(enumerate(loader), saved["step"], None)
    ):
        with torch.autocast("cpu", torch.float16, enabled=HEALTHY):
            loss = model(**batch)["loss"]
        scaler.scale(loss).backward()
        if not HEALTHY or index % 2:
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
        after_update(index + 1)
        if KIND == "point" and is_sharded:
            rdzv.rescue_point("checkpoint", saved | {"step": index + 1})
        elif KIND == "point":
            rdzv.rescue_point("checkpoint", model=net, optimizer=optimizer, step=index + 1)
weights = torch.cat(
    [(it.full_tensor() if hasattr(it, "full_tensor") else it).detach().view(-1) for it in net.parameters()]
)
(FOLDER / f"weights-{RANK}").write_text(f"{zlib.crc32(weights.cpu().numpy())} {bool(weights.abs().max() < 100)}")
(FOLDER / f"ended-in-{ROUND}").touch()
dist.barrier()
dist.destroy_process_group()
