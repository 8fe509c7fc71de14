"""What --rescue costs with the state of GPT-2 124M. It writes costs.json beside the file that its argument names.

Two cores need seconds for a step of this model. So only the first steps are real ones, for the memory and the
optimizer's state. In the others only the last layer norm has a gradient.
"""

import json
import os
import resource
import sys
import time
from pathlib import Path

import torch
import transformers

from rdzv.api.publishing import flush

FOLDER = Path(sys.argv[1]).parent
REAL, STEPS, SAVES = 2, 10, 3
IS_RESCUED = "RENDEZVOUSD_RESCUE" in os.environ


class Costs(transformers.Trainer):
    def training_step(self, model, inputs, *more):
        if self.state.global_step < REAL:
            return super().training_step(model, inputs, *more)
        weight = self.model.transformer.ln_f.weight
        weight.grad = torch.full_like(weight, 1e-3)
        torch.distributed.all_reduce(weight.grad)
        return weight.grad[0]


class Saves(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        if state.global_step > STEPS:
            torch.distributed.barrier()
            began = time.perf_counter()
            if IS_RESCUED:
                trainer.callback_handler.callbacks[-1].run.save_now()
            else:
                trainer._save_checkpoint(trainer.model, None)
            costs["save_s"].append(time.perf_counter() - began)
            for path in (FOLDER / "out").rglob("*") if args.should_save else ():
                flush(path)
            costs["flushed_s"].append(time.perf_counter() - began)


costs = {"save_s": [], "flushed_s": []}
arguments = transformers.TrainingArguments(
    FOLDER / "out",
    max_steps=STEPS + SAVES,
    per_device_train_batch_size=1,
    save_strategy="no",
    save_total_limit=1,
    logging_strategy="no",
    use_cpu=True,
    ddp_backend="gloo",
    disable_tqdm=True,
    report_to=[],
)
rows = [{"input_ids": [1] * 16, "labels": [1] * 16}] * 3000
trainer = Costs(
    transformers.GPT2LMHeadModel(transformers.GPT2Config()), arguments, train_dataset=rows, callbacks=[Saves()]
)
trainer.train()
if arguments.should_save:
    costs["memory_mb"] = [resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1000]
    (FOLDER / "costs.json").write_text(json.dumps(costs))
