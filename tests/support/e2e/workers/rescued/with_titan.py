"""torchtitan's own Trainer with its debug model. It needs build/packages and the newest torch: .ci/run packages."""

import torch
import torchtitan.models.llama3
import torchtitan.train
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook
from torchtitan.config import ConfigManager

from tests.support.e2e.workers.rescued.common import digest, rank
from tests.support.e2e.workers.rescued.shard_faults import faults_in_shards
from tests.support.e2e.workers.titan_on_cpu import use_cpu, write_inputs

use_cpu(torchtitan.train)


def train(case):
    inputs, size = case.folder / "inputs", torch.distributed.get_world_size()
    if rank() == 0 and not (inputs / "tokenizer.json").exists():
        write_inputs(inputs)
    torch.distributed.barrier()
    replicas = size if case["sharding"] == "ddp" else 1
    width = 2 if case["sharding"] == "tp" else 1
    words = f"""--model.name llama3 --model.flavor debugmodel --job.dump_folder {case.output}
        --model.hf_assets_path {inputs}
        --training.dataset c4_test --training.dataset_path {inputs}/texts --training.local_batch_size 1
        --training.global_batch_size {size * case["accumulation"]} --training.seq_len 32 --training.steps 14
        --training.mixed_precision_param {"bfloat16" if case["precision"] == "bf16" else "float32"}
        --lr_scheduler.warmup_steps 3 --metrics.log_freq 100 --debug.seed {case["seed"]} --checkpoint.interval 6
        --parallelism.data_parallel_replicate_degree {replicas} --parallelism.tensor_parallel_degree {width}"""
    trainer = torchtitan.train.Trainer(
        ConfigManager().parse_args(words.split() + ["--checkpoint.enable"] * case["by_epoch"])
    )
    step, save = trainer.train_step, trainer.checkpointer.dcp_save
    trainer.train_step = lambda it: (case.at("begin", trainer.step), step(it), case.at("end", trainer.step))
    trainer.checkpointer.dcp_save = lambda *it, **named: (case.at("save", trainer.step), save(*it, **named))[1]
    with (
        faults_in_shards(case),
        register_optimizer_step_pre_hook(lambda *_: case.at("gradients", trainer.step)),
        register_optimizer_step_post_hook(lambda *_: case.at("update", trainer.step)),
    ):
        trainer.train()
    case.at("after", 10**6)
    trainer.close()
    state = trainer.model_parts[0].state_dict()
    whole = {name: it.full_tensor() if hasattr(it, "full_tensor") else it for name, it in state.items()}
    return {"weights": digest(whole), "tokens": trainer.ntokens_seen}
