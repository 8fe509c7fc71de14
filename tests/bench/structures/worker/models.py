"""Models with the modules and parameters of real ones, and a width of 8."""

import torch
from torch import nn

from tests.bench.structures.worker import marks

VOCABULARY, WIDTH = 64, 8


class Small(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding, self.head = nn.Embedding(VOCABULARY, WIDTH), nn.Linear(WIDTH, VOCABULARY)

    def forward(self, input_ids, labels):
        logits = self.head(self.embedding(input_ids))
        return {"loss": nn.functional.cross_entropy(logits.flatten(0, 1), labels.flatten())}


class Experts(nn.Module):
    """Has a module for each expert, as Transformers 4 has. One computes, and all get a gradient."""

    def __init__(self, experts):
        super().__init__()
        self.experts = nn.ModuleList(experts)

    def forward(self, x):
        return self.experts[0](x) + 1e-3 * torch.stack(list(self.parameters())).mean()


def small(_cell):
    marks.count_as_own(Small, "forward", "forward")
    return Small()


def llama(cell, layers=80):
    from transformers import LlamaConfig, LlamaForCausalLM

    marks.count_as_own(LlamaForCausalLM, "forward", "forward")
    config = LlamaConfig(
        num_hidden_layers=cell.scaled(layers),
        vocab_size=VOCABULARY,
        hidden_size=WIDTH,
        intermediate_size=WIDTH,
        num_attention_heads=2,
        num_key_value_heads=1,
        use_cache=False,
    )
    return LlamaForCausalLM(config)


def lora(cell):
    from peft import LoraConfig, get_peft_model

    return get_peft_model(llama(cell), LoraConfig(r=2, target_modules="all-linear", task_type="CAUSAL_LM"))


def experts(cell):
    """Return 48 layers of 128 experts, which have 18,432 parameters."""
    model = llama(cell, layers=48)
    for layer in model.model.layers:
        layer.mlp = Experts([type(layer.mlp)(model.config) for _ in range(128)])
    return model


MODELS = {"small": small, "llama": llama, "lora": lora, "experts": experts}
