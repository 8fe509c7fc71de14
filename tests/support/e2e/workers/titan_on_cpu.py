"""Lets torchtitan train on the CPU, and writes its inputs."""

import json
import random
import sys
import types

import tokenizers
import torch
from torch.distributed.fsdp import FSDPModule

CPU = types.SimpleNamespace(
    set_device=lambda _: None,
    current_device=lambda: 0,
    device_count=lambda: 1,
    synchronize=lambda: None,
    empty_cache=lambda: None,
    reset_peak_memory_stats=lambda: None,
    memory_stats=lambda _: {},
    get_device_name=lambda _: "CPU",
    get_device_properties=lambda _: types.SimpleNamespace(total_memory=1 << 34),
)
WORDS = [f"w{it}" for it in range(500)]


def write_inputs(folder):
    (folder / "texts").mkdir(parents=True, exist_ok=True)
    chance = random.Random(0)
    rows = ({"text": " ".join(chance.choices(WORDS, k=chance.randint(5, 40)))} for _ in range(60))  # several epochs
    (folder / "texts/train.jsonl").write_text("".join(json.dumps(it) + "\n" for it in rows))
    tokenizer = tokenizers.Tokenizer(tokenizers.models.WordLevel({it: at for at, it in enumerate(WORDS)}, "w0"))
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    tokenizer.save(str(folder / "tokenizer.json"))


def attend(*tensors, scale, enable_gqa, **_):
    """FlexAttention has no backward pass on a CPU."""
    more = {"is_causal": True, "scale": scale, "enable_gqa": enable_gqa}
    return torch.nn.functional.scaled_dot_product_attention(*tensors, **more), None


def use_cpu(of_trainer=None):
    """Call this after all imports of torchtitan. With the module of the Trainer, it does not sleep at its end."""
    for name, module in list(sys.modules.items()):
        if name.startswith("torchtitan."):
            vars(module).update(
                {key: it for key, it in (("device_type", "cpu"), ("device_module", CPU)) if key in vars(module)}
            )
    if of_trainer is not None:
        of_trainer.time = types.SimpleNamespace(**vars(of_trainer.time) | {"sleep": lambda _: None})
    # gloo has no sum with a factor.
    _divide = FSDPModule.set_gradient_divide_factor
    FSDPModule.set_gradient_divide_factor = lambda it, by: (_divide(it, by), it.set_force_sum_reduction_for_comms(True))
