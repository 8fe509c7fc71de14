"""The model and the faults of all layouts."""

import os
import signal
import time
from pathlib import Path

import torch
from torch import nn

RANK, STEPS = int(os.environ["RANK"]), 10
DEVICE = torch.device(f"cuda:{os.environ['LOCAL_RANK']}" if "STAND_IN_HOST" in os.environ else "cpu")


class Faults:
    def __init__(self, wanted):
        self._wanted = wanted

    def __call__(self, step):
        """Call this before the update of a step. A worker's fault hits rank 1, and a node's rank 0."""
        if RANK == 0:
            with Path("steps").open("a") as file:
                file.write(f"{step}\n")
        if (name := f"{'worker' if RANK else 'node'}-{step}") in self._wanted and not Path(name).exists():
            Path(name).touch()
            time.sleep(0.5)
            if RANK == 0:
                Path("../order").symlink_to(os.environ["LAYOUT_NODE"])
                time.sleep(60)
            os.kill(os.getpid(), signal.SIGKILL)


class Block(nn.Linear):
    def forward(self, inputs):
        return nn.functional.dropout(super().forward(inputs).tanh(), 0.1, self.training)


class Net(nn.Module):
    def __init__(self, width):
        super().__init__()
        self.first, self.second, self.head = Block(8, width), Block(width, width), nn.Linear(width, 8)
        self.register_buffer("mean", torch.zeros(8))

    def forward(self, inputs, return_loss=True):
        outputs = self.head(self.second(self.first(inputs.to(self.head.weight.dtype))))
        if self.training:
            self.mean.lerp_(outputs.detach().mean(0).to(self.mean), 0.1)
        return {"loss": (outputs - inputs.cos() - self.mean).float().square().mean()}


def rows(count):
    return torch.randn(count, 8, generator=torch.Generator().manual_seed(1))


def zero_config(words):
    """Return the configuration of DeepSpeed for a layout such as zero3+offload."""
    sizes = dict.fromkeys(("reduce_bucket_size", "allgather_bucket_size", "stage3_prefetch_bucket_size"), 100_000)
    zero = {"stage": int(words[0][-1]), "stage3_param_persistence_threshold": 200} | sizes
    for name in ("offload_optimizer", "offload_param")[: zero["stage"] - 1] if "offload" in words else ():
        zero[name] = {"device": "cpu", "pin_memory": True}
    return {
        "zero_optimization": zero,
        "zero_force_ds_cpu_optimizer": False,
        "zero_allow_untested_optimizer": True,
        "bf16": {"enabled": True},
        "train_micro_batch_size_per_gpu": 4,
    }
