"""A training with an error that only a resume causes: only the first step makes the folder of its process.

Arguments: loop or trainer, and a seed. That chooses the kills, and the place and the steps at which the folder is used.
"""

import os
import random
import signal
import sys
from pathlib import Path

import torch
import torch.distributed as dist

import rdzv

STEPS, PLACES = 16, ("begin", "gradients", "end")
chance = random.Random(int(sys.argv[2]))
KILLS = sorted(chance.sample(range(3, 9), 2))
PLACE, RANK, EVERY = chance.choice(PLACES), chance.randrange(2), chance.choice((1, 3, 5))


class Log:
    def at(self, place, step):
        folder = Path(f"logs/{os.getpid()}")
        if (place, dist.get_rank()) == (PLACE, RANK) and (step == 1 or step % EVERY == 0):
            if step == 1:
                folder.mkdir(parents=True)
            (folder / "step").write_text(str(step))
        if place == "end" and dist.get_rank() == 1 and step in KILLS and not os.path.exists(f"killed-{step}"):
            os.mkdir(f"killed-{step}")
            os.kill(os.getpid(), signal.SIGKILL)


class Net(torch.nn.Linear):
    def forward(self, rows):
        return {"loss": super().forward(rows).square().mean()}


def loop(model, rows, log):
    ddp, optimizer = torch.nn.parallel.DistributedDataParallel(model), torch.optim.Adam(model.parameters(), 0.01)
    for at, batch in rdzv.batches(rdzv.State(model=model, optimizer=optimizer), rows.view(STEPS, 2, 4)):
        log.at("begin", at + 1)
        optimizer.zero_grad()
        ddp(batch[dist.get_rank()])["loss"].backward()
        log.at("gradients", at + 1)
        optimizer.step()
        log.at("end", at + 1)


def trainer(model, rows, log):
    import transformers

    class Callback(transformers.TrainerCallback):
        def on_step_begin(self, args, state, control, **_):
            self.log.at("begin", state.global_step + 1)

        def on_pre_optimizer_step(self, args, state, control, **_):
            self.log.at("gradients", state.global_step + 1)

        def on_step_end(self, args, state, control, **_):
            self.log.at("end", state.global_step)

    (callback := Callback()).log = log
    arguments = transformers.TrainingArguments(
        "out",
        per_device_train_batch_size=1,
        max_steps=STEPS,
        use_cpu=True,
        save_steps=4,
        report_to=[],
        disable_tqdm=True,
    )
    transformers.Trainer(model, arguments, train_dataset=[{"rows": it} for it in rows], callbacks=[callback]).train()


dist.init_process_group("gloo")
torch.manual_seed(0)
{"loop": loop, "trainer": trainer}[sys.argv[1]](net := Net(4, 1), torch.randn(2 * STEPS, 4), Log())
Path(f"weights-{dist.get_rank()}").write_text(repr(net.weight.tolist()))
dist.destroy_process_group()
