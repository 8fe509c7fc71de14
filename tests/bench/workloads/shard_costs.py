"""What the copy of shards costs with GPT-2: SHARDING 124M|tiny EVENTS. It writes costs.json beside that file.

All steps are real ones. The first two copies also allocate their slots, and are left out.
"""

import json
import sys
import time
from collections import Counter
from pathlib import Path

import torch
import torch.distributed.checkpoint as dcp
import transformers

from rdzv.rescue.storage.places import slots
from rdzv.rescue.worker.drivers.trainer.run import TrainerRun
from rdzv.rescue.worker.stores.slots import copier, filler
from tests.support.e2e.workers import sharding_on_cpu

SHARDING, MODEL, FOLDER = sys.argv[1], sys.argv[2], Path(sys.argv[3]).parent
SIZES = {"124M": {}, "tiny": {"n_embd": 32, "n_layer": 2, "n_head": 2}}
WARM, STEPS, SAVES = 4, 13, 3
STEPS_S, LEAST_STEPS = 110.0, WARM + 3  # slow steps end sooner than at STEPS
waits, cpu, steps, saves, plain = Counter(), Counter(), [], [], []


def timed(owner, name, clock, add):
    stock = getattr(owner, name)

    def stand_in(*more, **named):
        began = clock()
        try:
            return stock(*more, **named)
        finally:
            add(1000 * (clock() - began))

    setattr(owner, name, stand_in)


def add_wait(ms):
    waits[trainer.state.global_step] += ms


# Not the all-reduce of the agreement, in which a rank waits for the backward pass of its peer.
timed(TrainerRun, "end_step", time.perf_counter, add_wait)
timed(filler.SlotFiller, "wait", time.perf_counter, add_wait)
timed(copier.Copier, "copy", time.thread_time, lambda ms: cpu.update({trainer.state.global_step: ms}))


class Costs(transformers.TrainerCallback):
    def on_step_begin(self, args, state, control, **_):
        steps.append(time.perf_counter())
        is_late = torch.tensor(int(state.global_step >= LEAST_STEPS and steps[-1] - steps[0] > STEPS_S))
        torch.distributed.broadcast(is_late, 0)
        if state.global_step == STEPS or is_late:
            self.compare(trainer.callback_handler.callbacks[-1].run)
            control.should_training_stop = True

    def compare(self, run):
        run.release_weights()
        found = {".".join(key): it for key, it in run.state.large.found().items()}
        sources = copier.locals_of(found.values())
        self.shard_mb = sum(it.nbytes for it in sources) / 1e6
        self.slots_mb = sum(it.allocated_bytes for it in slots.of_this_worker()) / 1e6
        source = torch.ones(int(1e6 * self.shard_mb), dtype=torch.uint8)
        target = source.clone()
        for _ in range(SAVES):
            began = time.thread_time()
            target.copy_(source)
            plain.append(1000 * (time.thread_time() - began))
        del source, target
        if SHARDING == "zero3":  # dcp would take the partitions for replicas
            found = {f"{torch.distributed.get_rank()}.{key}": it for key, it in found.items()}
        for _ in range(SAVES):
            torch.distributed.barrier()
            began = time.perf_counter()
            saving = dcp.async_save(found, checkpoint_id=FOLDER / "dcp")
            saves.append(1000 * (time.perf_counter() - began))
            saving.result()


torch.set_num_threads(1)
torch.distributed.init_process_group("gloo")
sharding = sharding_on_cpu.arguments(SHARDING)
if SHARDING == "fsdp2":
    sharding["fsdp_config"] |= {"auto_wrap_policy": "TRANSFORMER_BASED_WRAP", "min_num_params": 0}
arguments = transformers.TrainingArguments(
    FOLDER / "out",
    max_steps=STEPS + 1,
    per_device_train_batch_size=1,
    save_strategy="no",
    logging_strategy="no",
    ddp_backend="gloo",
    disable_tqdm=True,
    report_to=[],
    **sharding,
)
rows, costs = [{"input_ids": [1] * 128, "labels": [1] * 128}] * 100, Costs()
model = transformers.GPT2LMHeadModel(transformers.GPT2Config(**SIZES[MODEL]))
trainer = transformers.Trainer(model, arguments, train_dataset=rows, callbacks=[costs])
trainer.train()
if arguments.should_save:
    counted = range(WARM, len(steps) - 1)
    waited = [waits[it] for it in counted]
    results = [
        (
            "the wait for a copy, and the step",
            "ms",
            {"ours": waited, "a step": [1000 * (steps[it + 1] - steps[it]) for it in counted]},
        ),
        ("the training thread waits", "ms", {"ours": waited, "dcp.async_save": saves}),
        ("CPU time of a copy", "ms", {"ours": [cpu[it] for it in counted if it in cpu], "a plain copy": plain}),
        ("memory of a rank's slots", "MB", {"ours": [costs.slots_mb], "its shard": [costs.shard_mb]}),
    ]
    (FOLDER / "costs.json").write_text(json.dumps(results))
