"""Fine-tune the pretrained GPT-2 for four short steps, and note checksums of its weights after each one."""

import argparse
import json
import os
import signal
import time
from contextlib import nullcontext
from pathlib import Path

import torch
import torch.distributed as dist
import transformers
import xxhash

import rdzv
from tests.support.e2e.workers import sharding_on_cpu

STEPS = 4


def make_model(layout):
    torch.manual_seed(0)
    model = transformers.AutoModelForCausalLM.from_pretrained("openai-community/gpt2", use_cache=False)
    if layout != "lora":
        return model
    import peft

    return peft.get_peft_model(model, peft.LoraConfig(target_modules=["c_attn"], fan_in_fan_out=True))


def checksums(model):
    found = {}
    for name, weight in model.named_parameters():
        gathered = nullcontext()
        if hasattr(weight, "ds_id"):
            import deepspeed

            gathered = deepspeed.zero.GatheredParameters([weight])
        with gathered:
            whole = weight.full_tensor() if hasattr(weight, "full_tensor") else weight
            found[name] = xxhash.xxh3_64_hexdigest(whole.detach().contiguous().numpy())
    return found


def after_step(options, model, step):
    found = checksums(model)
    if dist.get_rank() == 0:
        Path(f"{options.notes}-{step}.json").write_text(json.dumps(found))
        if step == 2 and options.notes == "preempted":
            os.kill(int(Path("launcher.pid").read_text()), signal.SIGTERM)
            time.sleep(2)  # the moment of the notice


def with_trainer(options, data):
    class Notes(transformers.TrainerCallback):
        def on_step_begin(self, args, state, control, optimizer, **_):
            if state.global_step >= options.halves_after:
                for group in optimizer.param_groups:
                    group["lr"] /= 2

        def on_step_end(self, args, state, control, model, **_):
            after_step(options, model, state.global_step)

    layout = sharding_on_cpu.arguments("zero3") if options.layout == "zero3" else {"use_cpu": True}
    arguments = transformers.TrainingArguments(
        "out",
        max_steps=STEPS,
        learning_rate=options.rate,
        per_device_train_batch_size=1,
        save_strategy="no",
        logging_steps=1,
        disable_tqdm=True,
        remove_unused_columns=False,
        ddp_backend="gloo",
        ddp_find_unused_parameters=False,
        **layout,
    )
    trainer = transformers.Trainer(make_model(options.layout), arguments, train_dataset=data, callbacks=[Notes()])
    trainer.train(options.checkpoint)


def with_fsdp2(options, data):
    from torch.distributed.fsdp import fully_shard

    model = make_model(options.layout)
    for part in (*model.transformer.h, model):
        fully_shard(part)
    optimizer = torch.optim.AdamW(model.parameters(), options.rate)
    loader = torch.utils.data.DataLoader(data[dist.get_rank() :: 2][:STEPS])
    for index, batch in rdzv.batches(rdzv.State(model=model, optimizer=optimizer), loader):
        optimizer.zero_grad()
        model(**batch).loss.backward()
        optimizer.step()
        after_step(options, model, index + 1)


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("layout", choices=("ddp", "fsdp2", "lora", "zero3"))
    parser.add_argument("notes")
    parser.add_argument("--rate", type=float, default=1e-4)
    parser.add_argument("--halves-after", type=int, default=STEPS)
    parser.add_argument("--checkpoint")
    options = parser.parse_args()
    dist.init_process_group("gloo")
    data = [{"input_ids": tokens, "labels": tokens} for tokens in torch.arange(1000, 1064).view(16, 4)]
    (with_fsdp2 if options.layout == "fsdp2" else with_trainer)(options, data)
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
