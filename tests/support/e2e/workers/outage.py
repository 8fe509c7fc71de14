"""A Trainer whose data is away for all ranks, from its step 5 until round 4."""

import os

import torch
import transformers


class Net(torch.nn.Linear):
    def forward(self, rows):
        return {"loss": super().forward(rows).square().mean()}


class Outage(transformers.TrainerCallback):
    def on_step_begin(self, args, state, control, **_):
        number = int(os.environ["RENDEZVOUSD_ROUND"])
        if number in (2, 3) or (number, state.global_step) == (1, 4):
            raise OSError(116, "Stale file handle")

    def on_step_end(self, args, state, control, **_):
        if state.is_world_process_zero:
            print("finished step", state.global_step, flush=True)


torch.manual_seed(0)
arguments = transformers.TrainingArguments(
    "out", per_device_train_batch_size=1, max_steps=7, use_cpu=True, report_to=[], disable_tqdm=True
)
rows = [{"rows": row} for row in torch.randn(14, 4)]
transformers.Trainer(Net(4, 1), arguments, train_dataset=rows, callbacks=[Outage()]).train()
torch.distributed.destroy_process_group()
