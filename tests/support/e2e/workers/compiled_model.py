"""Train a compiled model with DDP and checkpoints, and print what was compiled.

Arguments: MODEL CHECKPOINT STEPS [HOLD]. MODEL is `llama`, from Transformers, or the width of a tiny network.
Workers wait for ever after step HOLD.
"""

import hashlib
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch._dynamo.utils import counters


def make_model(name):
    """Return the model, and a function that returns its loss on random data."""
    torch.manual_seed(0)
    if name != "llama":
        layers = torch.nn.Sequential(torch.nn.Linear(4, int(name)), torch.nn.GELU())
        return layers, lambda model: model(torch.rand(2, 4)).sum()
    from transformers import LlamaConfig, LlamaForCausalLM

    sizes = {"vocab_size": 32, "hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 1}
    llama = LlamaForCausalLM(LlamaConfig(**sizes, num_hidden_layers=1, use_cache=False))
    return llama, lambda model: model(torch.randint(32, (1, 8))).logits.square().mean()


def main(name, checkpoint, steps, hold="0"):
    dist.init_process_group("gloo")
    plain, loss_of = make_model(name)
    first, weights = torch.load(checkpoint) if Path(checkpoint).exists() else (0, plain.state_dict())
    plain.load_state_dict(weights)
    model = torch.nn.parallel.DistributedDataParallel(torch.compile(plain))
    optimizer = torch.optim.SGD(plain.parameters(), lr=0.1)
    for step in range(first + 1, int(steps) + 1):
        torch.manual_seed(100 * step + dist.get_rank())
        optimizer.zero_grad()
        loss_of(model).backward()
        optimizer.step()
        if dist.get_rank() == 0:
            torch.save((step, plain.state_dict()), f"{checkpoint}.new")
            Path(f"{checkpoint}.new").replace(checkpoint)
        dist.barrier()
        while step == int(hold):
            print("holds", flush=True)
            time.sleep(3600)
    digest = hashlib.sha256(b"".join(it.detach().numpy().tobytes() for it in plain.parameters())).hexdigest()
    hits, misses = (counters["inductor"][f"fxgraph_cache_{it}"] for it in ("hit", "miss"))
    libraries = Path(os.environ["TORCHINDUCTOR_CACHE_DIR"]).rglob("*.so")
    built = sum(os.access(it, os.X_OK) for it in libraries)  # a linker sets this mode, and unpacking does not
    print(f"weights {digest} hits {hits} misses {misses} built {built}", flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
    dist.destroy_process_group()
