"""Train a small GPT-2 with the Trainer of Hugging Face Transformers, and resume from its last checkpoint.

    rdzvrun --nproc-per-node=2 --max-restarts=3 examples/frameworks/train_transformers.py

The model is made from a configuration, so nothing is downloaded. All nodes must see the directory of the checkpoints.
"""

from __future__ import annotations

import argparse
import time
from typing import Any

import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainerCallback, TrainingArguments

import rdzv
from rdzv.integrations.transformers import RendezvousCallback


class Progress(TrainerCallback):
    """Prints where the training begins, and can slow it down."""

    def __init__(self, step_delay_s: float) -> None:
        self.step_delay_s = step_delay_s

    def on_train_begin(self, args: TrainingArguments, state: Any, *_: Any, **__: Any) -> None:
        print(f"rank {args.process_index} of {args.world_size} begins after step {state.global_step}", flush=True)

    def on_step_end(self, *_: Any, **__: Any) -> None:
        time.sleep(self.step_delay_s)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n", 1)[0])
    parser.add_argument("--steps", type=int, default=100, help="steps (100)")
    parser.add_argument("--checkpoints", default="transformers-checkpoints", help="directory for checkpoints")
    parser.add_argument("--step-delay", type=float, default=0.0, metavar="S", help="extra seconds per step (0)")
    options = parser.parse_args()

    config = GPT2Config(vocab_size=16, n_positions=16, n_embd=8, n_layer=1, n_head=1, bos_token_id=0, eos_token_id=0)
    tokens = (torch.arange(16).unsqueeze(0) + torch.arange(64).unsqueeze(1)) % 16
    trainer = Trainer(
        model=GPT2LMHeadModel(config),
        args=TrainingArguments(
            output_dir=options.checkpoints,
            max_steps=options.steps,
            save_steps=5,
            save_total_limit=2,
            per_device_train_batch_size=8,
            use_cpu=not torch.cuda.is_available(),  # otherwise each process trains alone on a host without a GPU
            ddp_find_unused_parameters=False,
            report_to=[],
            disable_tqdm=True,
        ),
        train_dataset=[{"input_ids": row, "labels": row} for row in tokens],
        callbacks=[RendezvousCallback(), Progress(options.step_delay)],
    )
    trainer.train(resume_from_checkpoint=rdzv.latest_checkpoint(options.checkpoints))
    print(f"rank {trainer.args.process_index} has made {trainer.state.global_step} steps", flush=True)


if __name__ == "__main__":
    main()
