"""An ordinary script of Hugging Face Trainer, which resumes from its last checkpoint: `trainer.py [FAULT]`."""

import os
import sys
import time
from pathlib import Path
from typing import Any

import common
import torch
from transformers import Trainer, TrainerCallback, TrainingArguments
from transformers.trainer_utils import get_last_checkpoint

FAULT = "".join(sys.argv[1:])
FAULTY_STEP = 12


class Model(torch.nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layers = common.make_model(torch.device("cpu"))

    def forward(self, inputs: torch.Tensor) -> dict[str, torch.Tensor]:
        return {"loss": self.layers(inputs).square().mean()}


class Faults(TrainerCallback):
    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        common.mark("step", (state.global_step, args.world_size))
        if FAULT == "drain" and state.global_step >= FAULTY_STEP and args.world_size > 1:
            Path("drain").touch()
            time.sleep(1)  # until the launcher has seen it
        elif state.global_step == FAULTY_STEP:
            common.cause_fault(FAULT)


arguments = TrainingArguments(
    "out",
    max_steps=20,
    save_steps=10,
    per_device_train_batch_size=4,
    use_cpu=common.choose_device().type == "cpu",
    disable_tqdm=True,
    report_to=[],
)
rows = [{"inputs": row} for row in torch.randn(256, 64, generator=torch.Generator().manual_seed(1))]
model = Model()
trainer = Trainer(model=model, args=arguments, train_dataset=rows, callbacks=[Faults()])
trainer.train(resume_from_checkpoint=get_last_checkpoint("out") if os.path.isdir("out") else None)
common.mark_weights(model)
common.mark(
    "moved",
    sum((now.cpu() - then).norm().item() for now, then in zip(model.parameters(), Model().parameters(), strict=True)),
)
