"""What shapes the training of a Trainer, and what its checkpoints have."""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Mapping
from functools import partial
from typing import Any

import transformers
from torch import Tensor

from rdzv.compat.swallowed import suppress
from rdzv.integrations.transformers.private import SAVES
from rdzv.rescue.worker.adapter import Description
from rdzv.rescue.worker.identity import fingerprints

# Of TrainingArguments. The others choose what is logged, evaluated and saved, or only change the speed.
_SHAPING = re.compile(
    r"per_device_train_batch_size|gradient_accumulation_steps|num_train_epochs|max_steps|learning_rate|lr_scheduler_.*"
    r"|warmup_.*|optim|weight_decay|adam_.*|max_grad_norm|label_smoothing_factor|bf16|fp16|neftune_noise_alpha"
    r"|(data_)?seed|dataloader_drop_last"
)
# In the arguments that a subclass adds. The efficiency of packing is measured again at each start.
_NOT_SHAPING = re.compile(r"log|eval|save|hub|report|vllm|dataloader|ddp|efficiency")


def describe(trainer: Any) -> Description:
    args, samples = trainer.args, None
    with suppress(TypeError):
        samples = len(trainer.train_dataset)
    stock = {it.name for it in dataclasses.fields(transformers.TrainingArguments)}
    names = [it.name for it in dataclasses.fields(args)]
    names = [it for it in names if (_SHAPING.fullmatch(it) if it in stock else not _NOT_SHAPING.search(it))]
    found = {name: getattr(args, name, None) for name in names}
    kinds = {
        name: str(it) for name, it in found.items() if name.endswith("loss_type") or (name in stock and type(it) is str)
    }
    settings = {"the trainer": type(trainer).__name__, **kinds, **fingerprints.settings_of(found)}
    settings |= fingerprints.settings_of(getattr(trainer.optimizer, "defaults", {}), "optimizer.")
    of_engine = getattr(getattr(args, "hf_deepspeed_config", None), "config", {})
    settings |= fingerprints.settings_of(of_engine, "deepspeed.")
    collator = trainer.data_collator
    details = {"collators": getattr(collator, "__qualname__", type(collator).__qualname__)}
    return Description(
        model=trainer.model,
        output=args.output_dir,
        settings=settings,
        details=details,
        data=trainer.train_dataset,
        samples=samples,
        put_estimates=partial(_put_estimates, args),
    )


def _put_estimates(args: Any, estimates: Mapping[str, int]) -> None:
    vars(args).update({name: value for name, value in estimates.items() if name in vars(args)})


def has_own_save(trainer: Any) -> bool:
    """Return whether a subclass decides which weights a checkpoint has."""
    stock = transformers.Trainer
    return any(getattr(type(trainer), name, None) is not getattr(stock, name, None) for name in SAVES)


def saved_embeddings(model: Any) -> list[Tensor]:
    """Return the frozen embeddings that peft puts into a checkpoint: those with an adapter, or with new rows."""
    layers: list[Any] = []
    for name in ("get_input_embeddings", "get_output_embeddings"):
        with suppress(AttributeError, NotImplementedError):
            layers += filter(None, [getattr(model, name)()])
    if not any(hasattr(it, "base_layer") for it in layers) and _has_first_vocabulary(model):
        return []
    return [it for layer in layers for it in layer.parameters()]


def _has_first_vocabulary(model: Any) -> bool:
    with suppress(Exception):  # it has no configuration on this node, or none at all
        first = type(model.config).from_pretrained(model.config.name_or_path, local_files_only=True)
        return bool(first.get_text_config().vocab_size == model.config.get_text_config().vocab_size)
    return False
