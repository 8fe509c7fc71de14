"""Transformers' Trainer on stand-in GPUs. An epoch ends with a short step, and a callback keeps an average."""

import os

import transformers.trainer
from accelerate.state import AcceleratorState

from tests.support.e2e.workers.layouts.common import STEPS, Net, rows, zero_config


class Average(transformers.TrainerCallback):
    def __init__(self, faults):
        self.faults, self.means = faults, []

    def on_step_begin(self, args, state, control, **_):
        self.faults(state.global_step + 1)

    def on_train_begin(self, args, state, control, model, **_):
        self.means = [] if args.deepspeed else [it.detach().clone() for it in model.parameters()]

    def on_step_end(self, args, state, control, model, **_):
        for mean, it in zip(self.means, model.parameters(), strict=False):
            mean.lerp_(it.detach(), 0.2)

    def on_train_end(self, args, state, control, model, **_):
        for mean, it in zip(self.means, model.parameters(), strict=False):
            it.data.add_(mean)


def train(words, width, faults):
    AcceleratorState._reset_state(reset_partial_state=True)
    for name in [it for it in os.environ if it.startswith(("ACCELERATE_", "FSDP_"))]:
        del os.environ[name]
    if words[0].startswith("zero"):
        more = {"bf16": True, "deepspeed": zero_config(words) | {"gradient_accumulation_steps": 2}}
        if "cpu_adam" in words:
            more["deepspeed"]["optimizer"] = {"type": "AdamW", "params": {"lr": "auto", "betas": "auto"}}
            more |= {"adam_beta1": 0.5, "adam_beta2": 0.75}  # their first powers need no rounding
    else:
        config = {"version": int(words[0][-1]), "transformer_layer_cls_to_wrap": ["Block"]}
        config |= {"use_orig_params": "orig" in words} if "fsdp1" in words else {}
        more = {"fsdp": "full_shard auto_wrap" + " offload" * ("offload" in words), "fsdp_config": config}
    arguments = transformers.TrainingArguments(
        "out",
        max_steps=STEPS,
        per_device_train_batch_size=4,
        gradient_accumulation_steps=2,
        learning_rate=0.01,
        save_strategy="no",
        disable_tqdm=True,
        report_to=[],
        **{"bf16": "bf16" in words} | more,
    )
    data = [{"inputs": it} for it in rows(56)]
    trainer = transformers.Trainer(Net(width), arguments, train_dataset=data, callbacks=[Average(faults)])
    trainer.train()
    return [trainer.model]
