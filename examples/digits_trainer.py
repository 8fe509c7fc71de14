"""Learn handwritten digits with the Trainer of Transformers. The script does not import `rdzv`.

    rdzvrun --max-restarts=3 --checkpoint-dir=out --resume-args='--resume {}' examples/digits_trainer.py

It reads its samples slowly, so that there is time to cause faults. In its working directory, the file `hurry` ends
that, and the file `stuck` lets rank 1 hang once. It logs each step to `out/steps`.
"""

import argparse
import os
import time
from pathlib import Path
from typing import Any

import torch
from sklearn.datasets import load_digits
from torch import nn
from transformers import PrinterCallback, Trainer, TrainerCallback, TrainingArguments, set_seed

TRAINED = 1408  # of the 1,797 digits
SAMPLE_S = 0.01

parser = argparse.ArgumentParser(description=__doc__.split("\n", 1)[0])
parser.add_argument("--resume", metavar="CHECKPOINT")
options = parser.parse_args()
images, digits = map(torch.as_tensor, load_digits(return_X_y=True))
pixels = images.float() / 16


def read_sample(index: int) -> dict[str, torch.Tensor]:
    if os.environ.get("RANK") == "1" and Path("stuck").exists():
        Path("stuck").unlink()
        time.sleep(3600)
    time.sleep(0 if Path("hurry").exists() else SAMPLE_S)
    return {"pixels": pixels[index], "labels": digits[index]}


class Digits(torch.utils.data.Dataset[dict[str, torch.Tensor]]):
    def __len__(self) -> int:
        return TRAINED

    def __getitem__(self, index: int) -> dict[str, torch.Tensor]:
        return read_sample(index)


class Classifier(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(64, 128), nn.Tanh(), nn.Linear(128, 10))

    def forward(self, pixels: torch.Tensor, labels: torch.Tensor) -> dict[str, torch.Tensor]:
        return {"loss": nn.functional.cross_entropy(self.layers(pixels), labels)}


class StepLog(TrainerCallback):  # type: ignore[misc]  # it has no types
    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if state.is_world_process_zero:
            with open("out/steps", "a") as log:
                print(state.global_step, args.world_size, os.getpid(), time.time(), file=log)


set_seed(0)
model = Classifier()
arguments = TrainingArguments(
    output_dir="out",
    num_train_epochs=15,
    per_device_train_batch_size=16,
    learning_rate=1e-2,
    save_steps=20,
    save_total_limit=2,
    disable_tqdm=True,
    report_to=[],
    ddp_find_unused_parameters=False,
    use_cpu=True,
)
trainer = Trainer(model=model, args=arguments, train_dataset=Digits(), callbacks=[StepLog()])
trainer.remove_callback(PrinterCallback)  # its mean losses begin again at each resume
trainer.train(resume_from_checkpoint=options.resume)
trainer.save_model("model")
if trainer.is_world_process_zero():
    accuracy = (model.layers(pixels[TRAINED:]).argmax(dim=1) == digits[TRAINED:]).float().mean()
    print(f"accuracy on {len(digits) - TRAINED} held-out digits: {accuracy:.4f}", flush=True)
