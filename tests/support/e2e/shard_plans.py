"""Seeded trainings of sharded models with faults. See rescue_plans.py.

python -m tests.support.e2e.shard_plans FIRST COUNT NODESxWORKERS [[KIND:]SHARDING...]
"""

from __future__ import annotations

import io
import random
import sys
import tempfile
from collections import Counter
from collections.abc import Sequence
from contextlib import redirect_stdout
from pathlib import Path

from tests.support.e2e import rescue_plans
from tests.support.e2e.harness import JobHarness

SHARDINGS = ("fsdp2", "zero3", "zero2", "zero1", "zero0", "hsdp")
IN_THREADS = ("copy", "write")  # an exception there is no fault of the script
WRITTEN_STEPS = 8  # that a background write is behind at most, with these tiny models


def plan_of(seed: int, sharding: str, shape: tuple[int, int], **fixed) -> dict:
    chance = random.Random(f"shards {seed}")
    kind, _, sharding = sharding.rpartition(":")
    plan = rescue_plans.plan_of(
        seed, kind or "sharded", shape, sharding=sharding, loaders=0, persistent=False, compile=False
    )
    plan |= {"average": False, "calls": 1}  # the first is not covered, and Trainer cannot do the second
    if kind:
        plan["precision"] = plan["precision"].replace("fp16", "fp32")
    if kind == "sharded_lightning":
        plan |= {name: chance.random() < 0.5 for name in ("consolidated", "swaps", "declares", "tests")}
        plan["calls"] += not plan["resumes"] and chance.random() < 0.4
        plan["precision"] = chance.choice(("fp32", "fp32", "bf16", "bf16-true"))
        plan["batch_norm"] &= plan["precision"] != "bf16-true"
    if sharding.startswith("zero"):
        plan["plateau"] = False  # Trainer cannot do this with DeepSpeed
        plan["batch_norm"] &= plan["precision"] == "fp32"
    plan["faults"].sort(key=lambda it: it["step"])
    has_snapshot = plan["faults"][0]["step"] > 3 and plan["faults"][0]["kind"] != "node"  # after the first fault
    for number, fault in enumerate(plan["faults"]):
        fault |= {"kills_writer": False, "call": (plan["calls"] - 1) * (number > 1)}
        if kind == "titan" and fault["place"] in ("evaluation", "save"):
            fault["place"] = "save" if plan["by_epoch"] else "gradients"
        if fault["kind"] in ("kill", "node") and sharding != "ddp" and chance.random() < 0.5:
            fault["place"] = chance.choice((*IN_THREADS, "copy", *["resume"] * 3 * (number == 1 and has_snapshot)))
            fault["rank"] *= fault["place"] != "write"  # of several replicas, only the first one writes
    has_replicas = sharding in ("hsdp", "zero0", "ddp")
    plan["repeats"] = {"kill": 2, "raise": 2, "drain": 1, "node": 2 if has_replicas else WRITTEN_STEPS}
    return plan | fixed


def main(first: int, seeds: int, shape: tuple[int, int], shardings: Sequence[str]) -> int:
    shardings = shardings or SHARDINGS[: 5 + (shape == (2, 2))]
    plans = [plan_of(seed, shardings[seed % len(shardings)], shape) for seed in range(first, first + seeds)]
    plans = list(map(rescue_plans.in_drawn_mode, plans))
    print(folder := Path(tempfile.mkdtemp(prefix="shards-")), flush=True)
    with redirect_stdout(io.StringIO()), JobHarness(folder) as jobs:
        jobs.daemon()
        problems = rescue_plans.differences(jobs, plans)
    events = (it for plan in plans for it in rescue_plans.events(folder / "faulty" / str(plan["seed"])))
    faults = Counter(f"{it['fault']} at {it['place']}" for it in events if "fault" in it)
    print(*problems, dict(faults), f"{faults.total()} faults, {len(problems)} problems", sep="\n")
    return bool(problems)


if __name__ == "__main__":
    nodes, workers = map(int, sys.argv[3].split("x"))
    sys.exit(main(int(sys.argv[1]), int(sys.argv[2]), (nodes, workers), sys.argv[4:]))
