"""Train a tiny GPT-2 with the Trainer of Transformers. The script knows nothing of rendezvousd."""

import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments, set_seed

set_seed(0)
config = GPT2Config(vocab_size=64, n_embd=32, n_layer=2, n_head=2, bos_token_id=0, eos_token_id=0)
rows = [{"input_ids": it, "labels": it} for it in torch.randint(64, (512, 32))]
arguments = TrainingArguments(
    output_dir="out",
    max_steps=200,
    logging_steps=50,
    disable_tqdm=True,
    ddp_find_unused_parameters=False,
    use_cpu=not torch.cuda.is_available(),
)
Trainer(model=GPT2LMHeadModel(config), args=arguments, train_dataset=rows).train()
