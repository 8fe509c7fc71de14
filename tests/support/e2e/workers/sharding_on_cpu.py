"""Lets Accelerate, and so Transformers' Trainer, use FSDP2 and DeepSpeed on the CPU."""

import importlib
import os

import torch
from accelerate import (
    Accelerator,
    DeepSpeedPlugin,
    DistributedType,
    FullyShardedDataParallelPlugin,
    ParallelismConfig,
    PartialState,
)
from accelerate.state import AcceleratorState, GradientState

_initialize = AcceleratorState.__init__


def _with_fsdp(state, *arguments, fsdp_plugin=None, **named):
    _initialize(state, *arguments, fsdp_plugin=fsdp_plugin, **named)
    if fsdp_plugin is not None:
        state.distributed_type, state.fsdp_plugin = DistributedType.FSDP, fsdp_plugin
        PartialState._shared_state["distributed_type"] = DistributedType.FSDP
        if state.mixed_precision != "no":
            fsdp_plugin.set_mixed_precision(state.mixed_precision)


def arguments(sharding: str, precision: str = "fp32", *, is_gathered: bool = False) -> dict:
    """Return the TrainingArguments for fsdp2, hsdp, or zero0 to zero3. A process may train several models.

    `is_gathered`: checkpoints of FSDP2 have whole tensors. Otherwise Trainer does not find its best one.
    """
    AcceleratorState._reset_state(reset_partial_state=True)
    GradientState._reset_state()
    for name in [it for it in os.environ if it.startswith(("ACCELERATE_", "FSDP_", "PARALLELISM_"))]:
        del os.environ[name]
    AcceleratorState.__init__ = _with_fsdp
    PartialState._prepare_backend = lambda *_: ("gloo", DistributedType.MULTI_CPU)
    return _deepspeed(int(sharding[-1]), precision) if sharding.startswith("zero") else _fsdp(sharding, is_gathered)


def accelerator_for(sharding: str, precision: str = "no") -> Accelerator:
    """Return the Accelerator of a hand-written loop."""
    found = arguments(sharding, precision)
    if "deepspeed" not in found:
        plugin = FullyShardedDataParallelPlugin(fsdp_version=2, cpu_ram_efficient_loading=False)
        return Accelerator(cpu=True, fsdp_plugin=plugin, mixed_precision=precision)
    sizes = {"train_micro_batch_size_per_gpu": 4, "gradient_accumulation_steps": 1, "gradient_clipping": 1.0}
    plugin = DeepSpeedPlugin(hf_ds_config=found["deepspeed"] | sizes)
    return Accelerator(deepspeed_plugin=plugin, mixed_precision=precision)


def _fsdp(sharding: str, is_gathered: bool) -> dict:
    kind = "FULL_STATE_DICT" if is_gathered else "SHARDED_STATE_DICT"
    config = {"version": 2, "state_dict_type": kind, "cpu_ram_efficient_loading": False}
    found = {"fsdp": True, "fsdp_config": config | {"auto_wrap_policy": "SIZE_BASED_WRAP", "min_num_params": 10_000}}
    if sharding == "hsdp":
        ParallelismConfig._validate_accelerator = lambda *_: None
        shards = int(os.environ["WORLD_SIZE"]) // 2
        found["parallelism_config"] = ParallelismConfig(dp_replicate_size=2, dp_shard_size=shards)
    return found | {"use_cpu": True}


def _deepspeed(stage: int, precision: str) -> dict:
    import deepspeed
    import transformers.training_args

    importlib.import_module("deepspeed.comm.torch").build_shm_op = lambda: None  # gloo does not need this operator
    transformers.training_args.is_torch_bf16_gpu_available = lambda: True
    type(deepspeed.get_accelerator()).is_fp16_supported = lambda _: True
    type(deepspeed.get_accelerator()).supported_dtypes = lambda _: [torch.float, torch.bfloat16, torch.float16]
    automatic = (
        "train_batch_size",
        "train_micro_batch_size_per_gpu",
        "gradient_accumulation_steps",
        "gradient_clipping",
    )
    buckets = dict.fromkeys(("reduce_bucket_size", "allgather_bucket_size", "stage3_prefetch_bucket_size"), 100_000)
    config = dict.fromkeys(automatic, "auto") | {
        "zero_optimization": {"stage": stage, "stage3_param_persistence_threshold": 200} | buckets,
        "bf16": {"enabled": precision == "bf16"},
        # The first steps overflow, and so do some later ones.
        "fp16": {"enabled": precision == "fp16", "initial_scale_power": 17, "loss_scale_window": 3, "hysteresis": 1},
    }
    return {"deepspeed": config, "use_cpu": False, "bf16": precision == "bf16", "fp16": precision == "fp16"}
