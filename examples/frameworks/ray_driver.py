"""A Ray driver that starts the head of its cluster. The other nodes are a service of its job
(docs/concepts/services.md).

    rdzvrun --rdzv-endpoint=head --rdzv-id=pi --needs=ray:2 --max-restarts=3 examples/frameworks/ray_driver.py
    rdzvrun --rdzv-endpoint=head --rdzv-id=pi --service=ray --no-python ray start --block --address='${rank0_host}:6379'

It estimates pi, with one actor on each of the other nodes. After a restart it resumes from its checkpoint.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import subprocess
from pathlib import Path

import ray
from ray.util.placement_group import placement_group
from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

POINTS = 100_000


class Sampler:
    def hits(self, seed: str) -> int:
        """Return how many random points lie inside the unit circle."""
        chance = random.Random(seed)
        return sum(chance.random() ** 2 + chance.random() ** 2 < 1 for _ in range(POINTS))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n", 1)[0])
    parser.add_argument("--steps", type=int, default=1000)
    parser.add_argument("--checkpoint", type=Path, default=Path("pi.json"), help="on a shared file system")
    options = parser.parse_args()
    head, others = os.environ["RENDEZVOUSD_RANK0_HOST"], os.environ["RENDEZVOUSD_HOSTS_RAY"].split(",")

    # The launcher ends the processes of the head together with this one.
    start = ["ray", "start", "--head", f"--node-ip-address={head}", "--num-cpus=0", "--include-dashboard=false"]
    subprocess.run([*start, "--no-monitor"], check=True)  # the job has a fixed size
    ray.init(f"{head}:6379")
    group = placement_group([{"CPU": 1}] * len(others), strategy="STRICT_SPREAD")  # ready when all have joined
    actor = ray.remote(Sampler).options(num_cpus=1, scheduling_strategy=PlacementGroupSchedulingStrategy(group))
    samplers = [actor.remote() for _ in others]

    done, hits = json.loads(options.checkpoint.read_text()) if options.checkpoint.exists() else (0, 0)
    for step in range(done + 1, options.steps + 1):
        hits += sum(ray.get([sampler.hits.remote(f"{step} {at}") for at, sampler in enumerate(samplers)]))
        (new := options.checkpoint.with_suffix(".new")).write_text(json.dumps([step, hits]))
        new.rename(options.checkpoint)
        print(f"step {step}: pi is {4 * hits / (step * len(samplers) * POINTS):.5f}", flush=True)


if __name__ == "__main__":
    main()
