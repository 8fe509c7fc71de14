"""A loop without checkpoints that trains until the order "finish". It notes a digest of its state around each step.

Its words: fsdp2, hsdp, ddp, trainer or gpt2, and the width of the small model.
"""

import itertools
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
import xxhash
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import rdzv

FOLDER = Path(os.environ["HARNESS_DIR"])


def note(steps, model, optimizer, *, is_whole):
    """`is_whole`: the digest is the same at any number of ranks."""
    digest = xxhash.xxh3_64()
    for weight in model.parameters():
        for tensor in (weight, *(value for _, value in sorted(optimizer.state.get(weight, {}).items()))):
            if hasattr(tensor, "to_local"):
                tensor = tensor.full_tensor() if is_whole else tensor.to_local()
            digest.update(tensor.detach().contiguous().numpy())
    round_uid = os.environ["RENDEZVOUSD_ROUND_UID"]
    fields = round_uid, os.environ["HARNESS_NODE"], dist.get_rank(), dist.get_world_size(), steps
    with (FOLDER / "digests").open("a") as file:
        file.write(f"{' '.join(map(str, fields))} {digest.hexdigest()}\n")


def must_finish():
    asked = torch.tensor(int((FOLDER / "orders/finish").exists()))
    dist.all_reduce(asked)
    return bool(asked)


def run_trainer(model):
    from transformers import Trainer, TrainerCallback, TrainingArguments

    begun = itertools.count()

    class Notes(TrainerCallback):
        def on_step_begin(self, args, state, control, optimizer, **_):
            if next(begun):  # a resume overwrites the result of the first step
                note(state.global_step, model, optimizer, is_whole=True)
            time.sleep(0.2)

        def on_step_end(self, args, state, control, **_):
            control.should_training_stop = must_finish()

    class WithLoss(Trainer):
        def compute_loss(self, model, inputs, **_):
            return model(inputs["input"]).sin().mean()

    options = {"use_cpu": True, "ddp_backend": "gloo", "save_strategy": "no", "report_to": [], "disable_tqdm": True}
    arguments = TrainingArguments("out", max_steps=100_000, **options)
    WithLoss(
        model, arguments, train_dataset=[{"input": row} for row in torch.rand(400, 64)], callbacks=[Notes()]
    ).train()


def hold_start():
    """Let a test cause a fault during the set-up of a round."""
    while (FOLDER / "hold").exists():
        (FOLDER / f"held-{os.getpid()}").touch()
        time.sleep(0.1)


def main(kind="fsdp2", width="64"):
    hold_start()
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    is_small = kind != "gpt2"
    if is_small:
        model = nn.Sequential(nn.Linear(64, int(width)), nn.Dropout(0.2), nn.Linear(int(width), 64))
    else:
        from transformers import GPT2Config, GPT2Model

        model = GPT2Model(GPT2Config())
    if kind == "trainer":
        run_trainer(model)
        return
    if kind == "ddp":
        wrapped = nn.parallel.DistributedDataParallel(model)
    elif kind == "hsdp":
        mesh = init_device_mesh("cpu", (2, dist.get_world_size() // 2), mesh_dim_names=("replicate", "shard"))
        wrapped = fully_shard(model, mesh=mesh)
    else:
        wrapped = fully_shard(model, mesh=init_device_mesh("cpu", (dist.get_world_size(),)))
    optimizer = torch.optim.AdamW(model.parameters(), float(os.environ.get("RATE", "1e-3")))
    torch.manual_seed(1 + dist.get_rank())
    for _, step in rdzv.batches(rdzv.State(model=model, optimizer=optimizer), range(100_000)):
        note(step, model, optimizer, is_whole=is_small)
        if must_finish():
            break
        optimizer.zero_grad()
        output = wrapped(torch.rand(4, 64)) if is_small else wrapped(torch.randint(50000, (1, 8)))[0]
        output.sin().mean().backward()
        time.sleep(0.2 if is_small else 20)  # as if a GPU worked
        optimizer.step()
        note(step + 1, model, optimizer, is_whole=is_small)


if __name__ == "__main__":
    main(*sys.argv[1:])
    dist.destroy_process_group()
