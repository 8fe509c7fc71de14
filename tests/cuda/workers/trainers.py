"""A real training on the GPU: KIND FOLDER [kill|nan] [layers=N] [unchecked]. Rank 1 has that fault once, in step 7.

Each rank prints a digest of its final state, and how often its training thread usually waits for the GPU in a step.
"""

import copy
import hashlib
import os
import signal
import sys
import threading
import time

import torch
import torch.distributed as dist
from torch import nn

import rdzv
from rdzv.rescue.worker.guards.speed_probe import SpeedProbe
from rdzv.rescue.worker.stores.slots import pace
from tests.cuda import kernels

KIND, WORDS = sys.argv[1], dict(it.partition("=")[::2] for it in sys.argv[3:])
RANK, STEPS, WIDTH = int(os.environ["RANK"]), 12, 136
pace.FREE_S = 60.0  # each step is copied
SpeedProbe.after_update = lambda _: None  # its product of large matrices takes minutes on the CPU
kernels.install()
os.chdir(sys.argv[2])
torch.manual_seed(0)
rows, waits = torch.randn(8 * STEPS, WIDTH), []
(this_round := threading.local()).waits = []  # a rescue carries the other list


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        layers = [nn.Linear(WIDTH, WIDTH) for _ in range(int(WORDS.get("layers", 2)))]
        norms = [] if KIND.startswith("zero") else [nn.BatchNorm1d(WIDTH) for _ in layers]
        self.body = nn.Sequential(*layers, *norms, nn.Dropout(0.2))
        layers[0].bias.requires_grad_(False)

    def forward(self, inputs):
        waits.append(kernels.waits() if "STAND_IN_HOST" in os.environ else 0)
        this_round.waits.append(waits[-1])
        if "kill" in WORDS and (os.environ["RENDEZVOUSD_ROUND"], RANK, len(waits)) == ("1", 1, 7):
            time.sleep(0.5)
            os.kill(os.getpid(), signal.SIGKILL)
        if "nan" in WORDS and (os.environ["RENDEZVOUSD_ROUND"], RANK, len(waits)) == ("1", 1, 7):
            inputs = inputs * torch.nan
        return {"loss": (self.body(inputs) - inputs).float().square().mean()}


def with_trainer():
    import transformers

    more = {"fp16": True}
    if KIND == "fsdp2":
        more = {"fsdp": True, "fsdp_config": {"version": 2, "cpu_ram_efficient_loading": False}}
    elif KIND.startswith("zero"):
        sizes = dict.fromkeys(("reduce_bucket_size", "allgather_bucket_size", "stage3_prefetch_bucket_size"), 100_000)
        zero = {"stage": int(KIND[-1]), "stage3_param_persistence_threshold": 200} | sizes
        config = {"zero_optimization": zero, "bf16": {"enabled": True}, "train_micro_batch_size_per_gpu": "auto"}
        config["bf16"]["check_grad_overflow"] = "unchecked" not in WORDS
        more = {"bf16": True, "deepspeed": config}
    quiet = {"save_strategy": "no", "disable_tqdm": True, "report_to": []}
    arguments = transformers.TrainingArguments(
        "out", max_steps=STEPS, per_device_train_batch_size=4, learning_rate=0.01, **quiet, **more
    )
    transformers.Trainer(model := Model(), arguments, train_dataset=[{"inputs": it} for it in rows]).train()
    return [model]


def with_lightning():
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = Model()

        def training_step(self, batch):
            return self.model(batch)

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), lr=0.01)

    quiet = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False)
    trainer = lightning.Trainer(accelerator="cuda", devices=2, strategy="ddp", max_steps=STEPS, **quiet)
    trainer.fit(module := Module(), torch.utils.data.DataLoader(rows, batch_size=4))
    return [module]


def with_loop():
    from torch.distributed.fsdp import fully_shard

    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl")
    average = copy.deepcopy(model := Model().cuda()).requires_grad_(False)
    if KIND == "sharded-loop":
        wrapped, average = fully_shard(model), fully_shard(average)
    else:
        wrapped = nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01, fused=True)
    loader = torch.utils.data.DataLoader(rows[RANK::2], batch_size=4, shuffle=True)
    for _, batch in rdzv.batches(rdzv.State(model=model, average=average, optimizer=optimizer), loader):
        optimizer.zero_grad()
        wrapped(batch.cuda())["loss"].backward()
        optimizer.step()
        for old, new in zip(average.state_dict().values(), model.state_dict().values(), strict=True):  # as timm does
            old.lerp_(new, 0.1) if old.is_floating_point() else old.copy_(new)
    return [model, average]


digest = hashlib.sha256()
for trained in (with_loop if KIND.endswith("loop") else with_lightning if KIND == "lightning" else with_trainer)():
    for tensor in (*trained.parameters(), *trained.buffers()):
        own = tensor.to_local() if hasattr(tensor, "to_local") else getattr(tensor, "ds_tensor", tensor)
        own = own.detach().cpu().double()
        assert own.isfinite().all()
        digest.update(own.numpy().tobytes())
usual = this_round.waits[5] - this_round.waits[4]  # the first four steps of a round have more checks
print(f"rank {RANK}: {digest.hexdigest()[:16]} after {len(waits)} steps with {usual} waits\n", end="", flush=True)
if dist.is_initialized():
    dist.destroy_process_group()
