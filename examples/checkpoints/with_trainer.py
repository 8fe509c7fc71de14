"""A Hugging Face Trainer that saves its checkpoints in `out`, and resumes from the newest complete one."""

import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments, set_seed

import rdzv
from rdzv.integrations.transformers import RendezvousCallback

set_seed(0)
config = GPT2Config(vocab_size=64, n_embd=32, n_layer=2, n_head=2, bos_token_id=0, eos_token_id=0)
rows = [{"input_ids": tokens, "labels": tokens} for tokens in torch.randint(64, (640, 16))]
arguments = TrainingArguments(
    output_dir="out",
    max_steps=200,
    save_steps=50,
    save_total_limit=2,
    disable_tqdm=True,
    ddp_find_unused_parameters=False,
    use_cpu=not torch.cuda.is_available(),
)
trainer = Trainer(model=GPT2LMHeadModel(config), args=arguments, train_dataset=rows, callbacks=[RendezvousCallback()])
trainer.train(resume_from_checkpoint=rdzv.latest_checkpoint("out"))
