"""torchtitan 0.3 with its own Trainer and debug models, on the CPU."""

from dataclasses import replace
from pathlib import Path

import torch
import torchtitan.trainer
from torch.nn.attention.flex_attention import create_block_mask
from torchtitan.models.common import attention
from torchtitan.models.deepseek_v3.config_registry import deepseek_v3_debugmodel
from torchtitan.models.llama3.config_registry import llama3_debugmodel

from tests.support.e2e.workers.layouts.common import RANK, STEPS
from tests.support.e2e.workers.titan_on_cpu import attend, use_cpu, write_inputs


def all_to_all(outputs, inputs, group):
    """gloo exchanges parts of different sizes only in one tensor."""
    whole, sizes = torch.cat(outputs), list(map(len, outputs))
    torch.distributed.all_to_all_single(whole, torch.cat(inputs), sizes, list(map(len, inputs)), group)
    torch._foreach_copy_(outputs, whole.split(sizes))


torch.distributed.all_to_all = all_to_all
use_cpu(torchtitan.trainer)
attention.FlexAttention.compiled_flex_attn, attention._compiled_create_block_mask = attend, create_block_mask


def train(words, _, faults):
    if RANK == 0 and not Path("inputs/tokenizer.json").exists():
        write_inputs(Path("inputs"))
    torch.distributed.barrier()
    config = deepseek_v3_debugmodel() if "experts" in words else llama3_debugmodel()
    del config.model_spec.model.layers[2:]
    config.hf_assets_path, config.dataloader.dataset_path = "inputs", str(Path("inputs/texts").absolute())
    config.training = replace(config.training, local_batch_size=2, seq_len=16, steps=STEPS, disable_cuda_graphs=True)
    config.training.mixed_precision_param, config.debug.seed = "float32", 0
    config.parallelism.pipeline_parallel_degree = 1 + ("pipeline" in words)
    config.parallelism.expert_parallel_degree = 1 + ("experts" in words)
    config.checkpoint.enable, config.checkpoint.interval = "saves" in words, 3
    trainer = config.build()
    step = trainer.train_step
    trainer.train_step = lambda it: (faults(trainer.step), step(it))
    trainer.train()
    trainer.close()
    return trainer.model_parts
