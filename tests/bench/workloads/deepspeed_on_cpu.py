"""Runs TRL's DPO script with DeepSpeed on the CPU. Accelerate starts DeepSpeed only if it finds an accelerator."""

import runpy

from accelerate import DistributedType, PartialState

PartialState._prepare_backend = lambda *_: ("gloo", DistributedType.MULTI_CPU)
runpy.run_module("trl.scripts.dpo", run_name="__main__", alter_sys=True)
