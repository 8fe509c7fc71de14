"""The models of the other workloads in `rdzv.rounds()`, which Trainer and Lightning cannot use. It resumes from a
checkpoint of its fifth step.

with_rounds.py digits|gpt2|compiled-gpt2 EVENTS_FILE
"""

import os
import sys
import time

import step_log
import torch
from torch import nn

import rdzv

if sys.argv[1] == "digits":
    from sklearn.datasets import load_digits

    pixels, labels = map(torch.tensor, load_digits(return_X_y=True))
    model = nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10))

    def loss_of(model):
        rows = torch.randint(len(labels), (32,))
        return nn.functional.cross_entropy(model(pixels[rows].float() / 16), labels[rows])
else:
    from transformers import AutoModelForCausalLM, GPT2Config

    config = GPT2Config(vocab_size=256, n_positions=32, n_embd=32, n_layer=2, n_head=2, bos_token_id=0, eos_token_id=0)
    model = AutoModelForCausalLM.from_config(config)

    def loss_of(model):
        rows = torch.randint(256, (4, 32))
        return model(input_ids=rows, labels=rows, use_cache=False).loss


compiled = torch.compile(model, backend="aot_eager") if sys.argv[1] == "compiled-gpt2" else model
optimizer = torch.optim.AdamW(model.parameters())
state = rdzv.State(model=model, optimizer=optimizer)
saved = os.path.join(step_log.FOLDER, "state.pt")
for world in rdzv.rounds(state):
    with world.process_group("gloo"):
        state.restore(saved)
        ddp = nn.parallel.DistributedDataParallel(compiled, init_sync=False)
        step_log.begin_round()
        while True:
            with world.step(state):
                optimizer.zero_grad()
                loss_of(ddp).backward()
                optimizer.step()
            step_log.step_done()
            if state.step == 5:
                state.save(saved)
            time.sleep(0.05)  # leaves a core to the zygote while it learns
