"""A script for Transformers' Trainer."""

import copy

import torch
import transformers
from safetensors.torch import load_file
from transformers import EarlyStoppingCallback, Trainer, TrainerCallback, TrainingArguments
from transformers.trainer_pt_utils import LengthGroupedSampler
from transformers.trainer_utils import get_last_checkpoint

from tests.support.e2e.workers.rescued.common import Samples, digest, network, rank

transformers.logging.set_verbosity_error()
_sort = getattr(transformers.trainer_utils, "sort_checkpoints", None)  # version 4 does not call it
# Trainer orders its checkpoints by their time only if they are a second apart, so a pause would change what it keeps.
transformers.trainer_utils.sort_checkpoints = lambda *it, **named: _sort(*it[:2], **named | {"use_mtime": False})
if _sort is None:
    _sorted, _save = transformers.Trainer._sorted_checkpoints, transformers.Trainer.save_model
    transformers.Trainer._sorted_checkpoints = lambda it, **named: _sorted(it, **named | {"use_mtime": False})
    # A rank that does not see the new folder yet has no best checkpoint, and misses a barrier at the end.
    transformers.Trainer.save_model = lambda *it, **named: (_save(*it, **named), torch.distributed.barrier())


class Model(torch.nn.Module):
    def __init__(self, case):
        super().__init__()
        self.body, self.half_precision = network(case), case["precision"] == "fp16"
        self.is_cast = (case["sharding"] or "").startswith("zero")  # DeepSpeed casts the weights instead
        self.half_precision &= not self.is_cast

    def forward(self, inputs, labels):
        inputs = inputs.to(self.body[-1].weight.dtype) if self.is_cast else inputs
        with torch.autocast("cpu", torch.float16, enabled=self.half_precision or torch.is_autocast_enabled("cpu")):
            outputs = self.body(inputs)
        return {"loss": torch.nn.functional.mse_loss(outputs.float(), labels.float())}


class Faults(TrainerCallback):
    def __init__(self, case):
        self.case = case

    def on_step_begin(self, args, state, control, **_):
        # GRPO generates its samples again for a replayed step, and so counts other tokens.
        runs = [it.run for it in self.trainer.callback_handler.callbacks if hasattr(it, "run")]
        state.num_input_tokens_seen += 100 * any(it.is_replaying for it in runs)
        self.case.at("begin", state.global_step + 1)

    def on_pre_optimizer_step(self, args, state, control, **_):
        state.num_input_tokens_seen += 7  # as TRL counts them
        self.case.at("gradients", state.global_step + 1)

    def on_optimizer_step(self, args, state, control, **_):
        self.case.at("update", state.global_step + 1)

    def on_step_end(self, args, state, control, **_):
        self.case.at("end", state.global_step)

    def on_prediction_step(self, args, state, control, **_):
        self.case.at("evaluation", state.global_step)


class Average(TrainerCallback):
    """As people write it: no checkpoint has its state."""

    def __init__(self, model, as_module):
        self.updates = 0
        self.module = copy.deepcopy(model).requires_grad_(False) if as_module else None
        self.shadow = {} if as_module else {name: it.detach().clone() for name, it in model.named_parameters()}

    def weights(self):
        return self.shadow or dict(self.module.named_parameters())

    @torch.no_grad()
    def on_step_end(self, args, state, control, model, **_):
        self.updates += 1
        for average, weight in zip(self.weights().values(), model.parameters(), strict=True):
            average.lerp_(weight, max(0.1, 1 / self.updates))


class Stream(torch.utils.data.IterableDataset):
    """It has no length, so no epoch follows from a step. Its buffer and dropout share a generator."""

    def __init__(self, samples):
        self.samples = samples

    def __iter__(self):
        buffer = []
        for index in range(len(self.samples)):
            buffer.append(self.samples[index])
            if len(buffer) == 9:
                yield buffer.pop(int(torch.randint(9, ())))
        yield from buffer


class Saving(Trainer):
    def _get_train_sampler(self, *more):
        if self.case["seed"] % 3 == 1 and not self.case["stream"]:  # it draws from the default generator
            return LengthGroupedSampler(4, lengths=[1 + it % 7 for it in range(self.case["samples"])])
        return super()._get_train_sampler(*more)

    def log(self, logs, *more):
        if rank() == 0 or "train_runtime" not in logs:
            super().log(logs, *more)

    def _save_optimizer_and_scheduler(self, output_dir):
        self.case.at("save", self.state.global_step)
        super()._save_optimizer_and_scheduler(output_dir)


def _whole(model):
    """Return the state of a model, which may be sharded."""
    if any(hasattr(it, "ds_id") for it in model.parameters()):
        import deepspeed

        with deepspeed.zero.GatheredParameters(list(model.parameters())):
            return copy.deepcopy(model.state_dict())
    return {name: it.full_tensor() if hasattr(it, "full_tensor") else it for name, it in model.state_dict().items()}


def train(case, **sharding):
    model = Model(case)
    if case["lora"]:
        import peft

        config = peft.LoraConfig(r=4, target_modules=["body.0", "body.4"], lora_dropout=0.1, modules_to_save=["body.6"])
        model = peft.get_peft_model(model, config)
    every = {"eval_strategy": "epoch", "save_strategy": "epoch"}
    if not case["by_epoch"]:
        every = {"eval_strategy": "steps", "eval_steps": 3 * case.stretch, "save_steps": 6 * case.stretch}
    arguments = TrainingArguments(
        case.output,
        ddp_backend="gloo",
        per_device_train_batch_size=4,
        gradient_accumulation_steps=case["accumulation"],
        num_train_epochs=3,
        max_steps=16 * case.stretch if case["stream"] else -1,
        learning_rate=0.03,
        lr_scheduler_type="reduce_lr_on_plateau" if case["plateau"] else "cosine",
        lr_scheduler_kwargs={"patience": 0, "factor": 0.7, "threshold": 0.2} if case["plateau"] else {},
        torch_compile=case["compile"],
        torch_compile_backend="eager" if case["compile"] else None,
        dataloader_num_workers=case["loaders"],
        dataloader_persistent_workers=case["persistent"],
        save_total_limit=2,
        load_best_model_at_end=case["best"],
        metric_for_best_model="loss",
        eval_on_start=case["seed"] % 5 == 0,
        logging_steps=4,
        label_names=["labels"],
        remove_unused_columns=False,
        disable_tqdm=True,
        report_to=[],
        seed=case["seed"],
        **{"use_cpu": True, "bf16": case["precision"] == "bf16"} | every | sharding,
    )
    average = Average(model, case["seed"] % 2) if case["average"] else None
    callbacks = [Faults(case), *([average] if average else []), *([EarlyStoppingCallback(2, 0.3)] * case["early"])]
    if case["callback"]:
        from rdzv.integrations.transformers import RendezvousCallback

        callbacks.append(RendezvousCallback())
    data = {"train_dataset": Samples(case["samples"], 1, noisy=case["noisy"]), "eval_dataset": Samples(40, 2)}
    if case["stream"]:
        data["train_dataset"] = Stream(Samples(case["samples"], 1))
    trainer = Saving(model, arguments, callbacks=callbacks, **data)
    trainer.case = case
    callbacks[0].trainer = trainer
    trainer.remove_callback(transformers.PrinterCallback)
    if (
        case["precision"] == "fp16" and "deepspeed" not in sharding
    ):  # Accelerate makes a scaler only for a GPU. The first steps overflow
        trainer.accelerator.scaler = torch.amp.GradScaler("cpu", init_scale=2.0**17, growth_interval=3)
        trainer.accelerator.native_amp, trainer.accelerator.state._mixed_precision = True, "fp16"
    torch.manual_seed(case["seed"] + rank())
    results = []
    for call in range(case["calls"]):
        case.call = call
        last = get_last_checkpoint(case.output) if case["resumes"] and case.output.exists() else None
        trainer.train(resume_from_checkpoint=last)
        logs = [
            {key: it for key, it in log.items() if "loss" in key or "rate" in key} for log in trainer.state.log_history
        ]
        results.append({"weights": digest(_whole(model)), "logs": repr(logs), "best": trainer.state.best_metric})
        results[-1]["tokens"] = trainer.state.num_input_tokens_seen
        case.at("after", 10**6)
    trainer.accelerator.state._mixed_precision = "no"
    torch.distributed.barrier()
    kept = {path.parent.name: digest(load_file(path)) for path in case.output.glob("checkpoint-*/*.safetensors")}
    return {"calls": results, "kept": kept, "average": average and digest(average.weights())}
