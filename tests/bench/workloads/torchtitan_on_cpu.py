"""Runs torchtitan's `train` module on the CPU. It expects an accelerator, and asks for its name and its memory."""

import sys
import types

import torchtitan.models.llama3
import torchtitan.train
from torch.distributed.fsdp import FSDPModule

CPU = types.SimpleNamespace(
    set_device=lambda _: None,
    current_device=lambda: 0,
    synchronize=lambda: None,
    empty_cache=lambda: None,
    reset_peak_memory_stats=lambda: None,
    memory_stats=lambda _: {},
    get_device_name=lambda _: "CPU",
    get_device_properties=lambda _: types.SimpleNamespace(total_memory=1 << 34),
)
for name, module in list(sys.modules.items()):
    if name.startswith("torchtitan."):
        vars(module).update(
            {key: it for key, it in (("device_type", "cpu"), ("device_module", CPU)) if key in vars(module)}
        )
# gloo has no sum with a factor.
_divide = FSDPModule.set_gradient_divide_factor
FSDPModule.set_gradient_divide_factor = lambda it, by: (_divide(it, by), it.set_force_sum_reduction_for_comms(True))
torchtitan.train.main(torchtitan.train.Trainer)
