"""A script for Trainer with a sharded model that does not know of rdzv: SHARDING OUTPUT [WORD...]

Before each step it appends ROUND FINISHED_STEPS DIGEST to the file `steps`, and after it to `ends`. Under FSDP2, the
digest is that of the whole weights and moments. After the step `at=STEP`, it waits for the order `go`.
"""

import hashlib
import os
import sys
import time
from pathlib import Path

import torch
import transformers

from rdzv.rescue.worker.stores.slots import pace
from tests.support.e2e.workers import sharding_on_cpu

SHARDING, OUTPUT, WORDS = sys.argv[1], sys.argv[2], dict(it.partition("=")[::2] for it in sys.argv[3:])
FOLDER, ROUND = Path(os.environ["HARNESS_DIR"]), os.environ["RENDEZVOUSD_ROUND"]
pace.FREE_S, pace.REST_S = 60.0, 600.0  # each step is copied, and only the first one is written


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.body = torch.nn.Sequential(torch.nn.Linear(8, 151), torch.nn.Linear(151, 131), torch.nn.Linear(131, 1))

    def forward(self, inputs):
        return {"loss": self.body(inputs).square().mean()}


def note(name, step, model, optimizer):
    found = [it for weight in model.parameters() for it in (weight, *optimizer.state.get(weight, {}).values())]
    whole = found if SHARDING == "ddp" else [it.full_tensor() for it in found if hasattr(it, "full_tensor")]
    digest = hashlib.sha256(b"".join(it.detach().numpy().tobytes() for it in whole)).hexdigest()[:10]
    if os.environ["RANK"] == "0":
        with (FOLDER / name).open("a") as file:
            file.write(f"{ROUND} {step} {digest}\n")


class Steps(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, model, optimizer, **_):
        note("ends", state.global_step, model, optimizer)

    def on_step_begin(self, args, state, control, model, optimizer, **_):
        note("steps", state.global_step, model, optimizer)
        while str(state.global_step) == WORDS.get("at") and not (FOLDER / "orders" / "go").exists():
            time.sleep(0.01)
        if "poison" in WORDS and state.global_step == 6 and int(ROUND) <= 5 and args.process_index == 1:
            time.sleep(0.2)
            raise ValueError("this state is bad" if int(ROUND) > 1 else "a passing fault")
        time.sleep(float(WORDS.get("pause", 0)))


class Clamp(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, model, **_):
        model.body[1].weight.data.clamp_(-0.01, 0.01)


torch.manual_seed(0)
torch.distributed.init_process_group("gloo")
model = Model()
callbacks = [Steps(), *[Clamp()] * ("clamp" in WORDS)]
arguments = transformers.TrainingArguments(
    OUTPUT,
    max_steps=int(WORDS.get("steps", 12)),
    per_device_train_batch_size=6,
    learning_rate=0.01,
    save_strategy="no",
    ddp_backend="gloo",
    disable_tqdm=True,
    report_to=[],
    **{"use_cpu": True} if SHARDING == "ddp" else sharding_on_cpu.arguments(SHARDING),
)
rows = [{"inputs": it} for it in torch.randn(720, 8)]
trainer = transformers.Trainer(model, arguments, train_dataset=rows, callbacks=callbacks)
trainer.train(resume_from_checkpoint="newest" in WORDS or None)
