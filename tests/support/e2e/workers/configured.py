"""A Trainer that gets DDP, FSDP2 or DeepSpeed from its launcher. Arguments: those of TrainingArguments."""

import importlib
import os
import sys

import torch
from accelerate import DistributedType, PartialState
from transformers import GPT2Config, GPT2LMHeadModel, HfArgumentParser, Trainer, TrainingArguments, set_seed

import rdzv

# Accelerate starts these only if it finds an accelerator.
KIND = DistributedType.MULTI_GPU if os.environ.get("ACCELERATE_USE_FSDP") else DistributedType.MULTI_CPU
PartialState._prepare_backend = lambda *_: ("gloo", KIND)
PartialState.set_device = lambda state: setattr(state, "device", torch.device("cpu"))
if os.environ.get("ACCELERATE_USE_DEEPSPEED") or "--deepspeed" in sys.argv:
    importlib.import_module("deepspeed.comm.torch").build_shm_op = lambda: None  # it would compile for minutes

(arguments,) = HfArgumentParser(TrainingArguments).parse_args_into_dataclasses()
set_seed(0)
config = GPT2Config(vocab_size=16, n_positions=16, n_embd=8, n_layer=1, n_head=1, bos_token_id=0, eos_token_id=0)
tokens = (torch.arange(16).unsqueeze(0) + torch.arange(64).unsqueeze(1)) % 16
trainer = Trainer(GPT2LMHeadModel(config), arguments, train_dataset=[{"input_ids": it, "labels": it} for it in tokens])
trainer.train(resume_from_checkpoint=rdzv.latest_checkpoint(arguments.output_dir))
print("trained as", type(trainer.model_wrapped).__name__)
