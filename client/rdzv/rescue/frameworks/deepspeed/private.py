"""All names of DeepSpeed that this folder replaces, and the private ones that it reads."""

from __future__ import annotations

from rdzv.integrations.private_names import PrivateNames

COUNTERS = ("global_steps", "global_samples", "skipped_steps", "micro_steps")  # of the engine
SCALERS = ("loss_scaler", "loss_scale_config")  # of its optimizer, which has one of them or none

# `zero2` is the optimizer of stages 1 and 2, `zero3` that of stage 3, and `mixed` that of stage 0 with 16 bits.
NAMES = PrivateNames(
    tested=("0.20", "0.20"),
    replaced=("engine.step",),
    read=(
        *(f"engine.{it}" for it in COUNTERS),
        "engine.has_moe_layers",
        "engine.mpu",
        "engine.pipeline_parallelism",
        "engine.torch_autocast_enabled",
        "engine.zero_offload_optimizer",
        "engine.zero_offload_param",
        "zero2.loss_scaler",
        "zero2.parallel_partitioned_bit16_groups",
        "zero2.real_dp_process_group",
        "zero2.single_partition_of_fp32_groups",
        "zero2.update_lp_params",
        "zero3.checkpoint_event_epilogue",
        "zero3.checkpoint_event_prologue",
        "zero3.fp16_partitioned_groups_flat",
        "zero3.fp32_partitioned_groups_flat",
        "zero3.loss_scaler",
        "mixed.loss_scale_config",
    ),
)
