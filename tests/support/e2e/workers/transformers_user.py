"""Trains with Transformers: 6 steps, evaluations and checkpoints."""

from __future__ import annotations

import sys

import torch
from transformers import Trainer, TrainingArguments

from rdzv.integrations.transformers import RendezvousCallback


class Model(torch.nn.Module):  # type: ignore[misc]
    def __init__(self) -> None:
        super().__init__()
        self.layer = torch.nn.Linear(2, 1)

    def forward(self, x: torch.Tensor, labels: torch.Tensor | None = None) -> dict[str, torch.Tensor]:
        return {"loss": self.layer(x).pow(2).sum(), "logits": x}


data = [{"x": torch.ones(2), "labels": torch.ones(1)} for _ in range(12)]
arguments = TrainingArguments(
    output_dir=sys.argv[1],
    per_device_train_batch_size=2,
    num_train_epochs=1,
    eval_strategy="steps",
    eval_steps=3,
    save_steps=3,
    **({"load_best_model_at_end": True, "save_total_limit": 1} if sys.argv[1].endswith("particular") else {}),
    report_to=[],
    use_cpu=True,
    disable_tqdm=True,
)
trainer = Trainer(
    model=Model(),
    args=arguments,
    train_dataset=data,
    eval_dataset=data,
    callbacks=[RendezvousCallback()],
)
trainer.train()
trainer.evaluate()
print("goes on after its training")
