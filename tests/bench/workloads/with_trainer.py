"""A small GPT-2 with the Trainer of Transformers. It resumes from a checkpoint of its fifth step."""

import os

os.environ["TOKENIZERS_PARALLELISM"] = "false"
os.environ["TRANSFORMERS_VERBOSITY"] = "error"

import step_log
import torch
from transformers import AutoModelForCausalLM, GPT2Config, Trainer, TrainerCallback, TrainingArguments


class Steps(TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        step_log.step_done()
        control.should_save = state.global_step == 5


config = GPT2Config(vocab_size=256, n_positions=32, n_embd=32, n_layer=2, n_head=2, bos_token_id=0, eos_token_id=0)
rows = torch.randint(256, (512, 32), generator=torch.Generator().manual_seed(0))
arguments = TrainingArguments(
    output_dir=step_log.FOLDER,
    max_steps=1_000_000,
    per_device_train_batch_size=4,
    use_cpu=True,
    ddp_find_unused_parameters=False,
    report_to=[],
    disable_tqdm=True,
)
data = [{"input_ids": row, "labels": row} for row in rows]
trainer = Trainer(AutoModelForCausalLM.from_config(config), arguments, train_dataset=data, callbacks=[Steps()])
saved = os.path.join(step_log.FOLDER, "checkpoint-5")
trainer.train(resume_from_checkpoint=saved if os.path.exists(os.path.join(saved, "trainer_state.json")) else None)
