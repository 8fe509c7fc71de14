"""torchtitan 0.4 or 0.5 with its own Trainer and debug model, on the CPU."""

from pathlib import Path

import torch
import torchtitan.trainer
from torch.nn.attention.flex_attention import create_block_mask
from torchtitan.components.checkpointer import CheckpointManager
from torchtitan.components.data.text_datasets import DATASETS
from torchtitan.components.optim.ema import EMA
from torchtitan.config.parallelism import ParallelismConfig
from torchtitan.models.common.attention import attention
from torchtitan_recipes.tests.models.llama3 import llama3_debugmodel

from rdzv.state import tensors
from tests.support.e2e.workers.layouts.common import RANK, STEPS
from tests.support.e2e.workers.titan_on_cpu import attend, use_cpu, write_inputs

use_cpu(torchtitan.trainer)
attention.FlexInnerAttention.compiled_flex_attn = attend
attention._compiled_create_block_mask = create_block_mask


def configure(words):
    parallelism = ParallelismConfig(
        data_parallel_replicate_degree=1 + ("replicas" in words),
        pipeline_parallel_degree=1 + ("pipeline" in words),
        num_pp_microbatches=1 + ("pipeline" in words),
        tensor_parallel_degree=1 + ("tp" in words),
    )
    DATASETS["c4_test"].source.load_dataset_kwargs["data_files"] = str(Path("inputs/texts/train.jsonl").absolute())
    config = llama3_debugmodel(16, parallelism=parallelism, attn_backend="flex")
    del config.model.layers[2:]
    config.hf_assets_path = "inputs"
    config.training.steps = STEPS
    config.debug.seed = 0
    config.checkpointer = CheckpointManager.Config(interval=3) if "saves" in words else None
    config.optim.ema = EMA.Config(decays=[0.9]) if "average" in words else None
    if hasattr(config, "precision"):  # since 0.5
        config.model.local_compile = type(config.model.local_compile)()
        config.precision.param_dtype = "float32"
        config.optim.enable_accelerator_graph = "graph" in words
    else:
        config.model.local_compile_regions = []
        config.training.mixed_precision_param = "float32"
        config.optim.enable_cuda_graph = "graph" in words
    return config


def train(words, _, faults):
    if RANK == 0 and not Path("inputs/tokenizer.json").exists():
        write_inputs(Path("inputs"))
    torch.distributed.barrier()
    trainer = configure(words).build()
    engine = trainer.engine
    update = engine.optim_step

    def faulty_update():
        faults(engine.num_completed_steps + 1)
        return update()

    engine.optim_step = faulty_update
    trainer.train()
    trainer.close()
    averages = tensors.leaves([optimizer.state for optimizer in engine.optim.ema or ()])
    return [*engine.model_parts, torch.nn.ParameterList(averages)]
