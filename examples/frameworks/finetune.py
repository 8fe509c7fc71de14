"""Fine-tune a pretrained masked language model from the Hugging Face hub, with an ordinary Trainer script.

    rdzvrun --rescue --nproc-per-node=2 --max-restarts=10 examples/frameworks/finetune.py

Kill workers whenever you like. The final weights are those of a run without kills, bit for bit. The script does not
know of rdzv, and has no code to resume. The default text is the language reference that comes with Python.
All nodes must see --output.
"""

from __future__ import annotations

import argparse
from pathlib import Path
from pydoc_data.topics import topics

import torch
from transformers import (
    AutoModelForMaskedLM,
    AutoTokenizer,
    DataCollatorForLanguageModeling,
    PreTrainedTokenizerBase,
    Trainer,
    TrainingArguments,
    set_seed,
)

TOKENS = 32  # of one example


def examples(text: str, tokenizer: PreTrainedTokenizerBase) -> list[dict[str, list[int]]]:
    """Return the beginnings of the paragraphs of a text."""
    paragraphs = [paragraph for paragraph in text.split("\n\n") if len(paragraph.split()) >= TOKENS]
    if not paragraphs:
        raise SystemExit(f"the text has no paragraph of at least {TOKENS} words")
    return [{"input_ids": row} for row in tokenizer(paragraphs, truncation=True, max_length=TOKENS).input_ids]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n", 1)[0])
    parser.add_argument("--model", default="google/bert_uncased_L-2_H-128_A-2", help="its name (%(default)s)")
    parser.add_argument("--text", type=Path, help="a UTF-8 file with empty lines between its paragraphs")
    parser.add_argument("--steps", type=int, default=100, help="steps (100)")
    parser.add_argument("--save-steps", type=int, default=10, help="steps between two checkpoints (10)")
    parser.add_argument("--output", default="finetuned", help="directory for checkpoints and the model (finetuned)")
    options = parser.parse_args()

    set_seed(0)
    text = options.text.read_text(encoding="utf-8") if options.text else "\n\n".join(topics.values())
    tokenizer = AutoTokenizer.from_pretrained(options.model)
    trainer = Trainer(
        model=AutoModelForMaskedLM.from_pretrained(options.model),
        args=TrainingArguments(
            output_dir=options.output,
            max_steps=options.steps,
            save_steps=options.save_steps,
            save_total_limit=3,
            logging_steps=1,
            learning_rate=2e-4,
            per_device_train_batch_size=4,
            use_cpu=not torch.cuda.is_available(),
            ddp_find_unused_parameters=False,
            report_to=[],
            disable_tqdm=True,
        ),
        train_dataset=examples(text, tokenizer),
        data_collator=DataCollatorForLanguageModeling(tokenizer),
    )
    trainer.train()
    trainer.save_model()


if __name__ == "__main__":
    main()
