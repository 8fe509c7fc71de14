"""A DDP trainer that learns from the texts of a model server. The server is a service of its job
(docs/concepts/services.md).

    rdzvrun --rdzv-endpoint=head --rdzv-id=distil --needs=teacher --nproc-per-node=2 --max-restarts=3 \\
        examples/frameworks/distil.py --server='http://${hosts.teacher.0}:8000'
    rdzvrun --rdzv-endpoint=head --rdzv-id=distil --service=teacher --ready-command='curl -fs localhost:8000/health' \\
        --no-python transformers serve distilbert/distilgpt2 --host=0.0.0.0

The student predicts the next byte. After a restart it resumes from its checkpoint.
"""

from __future__ import annotations

import argparse
import json
import urllib.request
from pathlib import Path

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

REPLY_S = 600  # a service never counts as hung, so each request needs a limit


def sample(server: str, model: str, prompt: str) -> torch.Tensor:
    """Return the bytes of a prompt and of the server's continuation."""
    body = json.dumps({"model": model, "prompt": prompt, "max_tokens": 4}).encode()
    request = urllib.request.Request(f"{server}/v1/completions", body, {"Content-Type": "application/json"})
    with urllib.request.urlopen(request, timeout=REPLY_S) as reply:
        return torch.tensor(list((prompt + json.load(reply)["choices"][0]["text"]).encode()))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n", 1)[0])
    parser.add_argument("--server", required=True, help="its URL")
    parser.add_argument("--model", default="distilbert/distilgpt2", help="that the server has")
    parser.add_argument("--steps", type=int, default=1000)
    parser.add_argument("--checkpoint", type=Path, default=Path("student.pt"), help="on a shared file system")
    options = parser.parse_args()

    dist.init_process_group("gloo")
    student = DistributedDataParallel(torch.nn.Sequential(torch.nn.Embedding(256, 32), torch.nn.Linear(32, 256)))
    optimizer = torch.optim.SGD(student.parameters(), lr=0.5)
    done = 0
    if options.checkpoint.exists():
        done, weights = torch.load(options.checkpoint)
        student.load_state_dict(weights)

    for step in range(done + 1, options.steps + 1):
        text = sample(options.server, options.model, f"Story {step}.{dist.get_rank()}: once upon a time")
        loss = torch.nn.functional.cross_entropy(student(text[:-1]), text[1:])
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        if dist.get_rank() == 0:
            torch.save((step, student.state_dict()), new := options.checkpoint.with_suffix(".new"))
            new.rename(options.checkpoint)
            print(f"step {step}: loss {loss.item():.3f}", flush=True)


if __name__ == "__main__":
    main()
    dist.destroy_process_group()  # only after DDP is gone, whose destructor may deadlock if it ends the group
