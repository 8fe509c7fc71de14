"""Runs TRL's DPO script with DeepSpeed on the CPU. Accelerate starts DeepSpeed only if it finds an accelerator."""

import runpy
import sys

import deepspeed  # noqa: F401
from accelerate import DistributedType, PartialState

PartialState._prepare_backend = lambda *_: ("gloo", DistributedType.MULTI_CPU)
# Only the CPU has this operator, and gloo does not need it. Its first build takes minutes.
sys.modules["deepspeed.comm.torch"].build_shm_op = lambda: None
runpy.run_module("trl.scripts.dpo", run_name="__main__", alter_sys=True)
