"""What --rescue costs while all is well."""

import json
import subprocess
import sys
from pathlib import Path

from tests.bench.harness import BenchFailed, scenario
from tests.bench.real_scripts import new_case
from tests.bench.sides import Ours
from tests.paths import ROOT

BOUND_S = 600.0
SHARDINGS = ("fsdp2", "zero3")
GPT2 = Path(__file__).with_name("workloads") / "gpt2_costs.py"


def overhead(_repeat):
    """Run GPT-2 124M in Trainer on two workers, without and with --rescue."""
    cases = []
    titles = {
        "step_ms": ("a step without the model's own work", "ms"),
        "memory_mb": ("peak memory of a worker", "MB"),
        "save_s": ("Trainer's own checkpoint, and a rescue", "s"),
        "flushed_s": ("the same, until the files are on the disk", "s"),
    }
    found = {
        key: new_case(cases, f"rescue, GPT-2 124M: {it}", unit, peer="plain") for key, (it, unit) in titles.items()
    }
    for name, options in (("plain", ()), ("--rescue", ("--rescue",))):
        with scenario() as scene:
            launcher = Ours(worker=(str(GPT2),), options=(*options, "--no-learn-imports")).standalone(scene, 2)
            if launcher.wait(BOUND_S):
                raise BenchFailed(scene.log_tails(30))
            for key, values in json.loads(scene.events_file.with_name("costs.json").read_text()).items():
                for value in values:
                    found[key].add(name, value)
    return cases


def shards(_repeat, shardings=SHARDINGS, *, is_small=False):
    """Run GPT-2 124M, or a tiny one, in Trainer on two workers with --rescue, under FSDP2 and ZeRO-3."""
    cases, model = [], "tiny" if is_small else "124M"
    for sharding in shardings:
        with scenario() as scene:
            worker, env = (str(GPT2.with_name("shard_costs.py")), sharding, model), {"PYTHONPATH": str(ROOT)}
            if (
                Ours(worker=worker, options=("--rescue", "--no-learn-imports"), env=env)
                .standalone(scene, 2)
                .wait(BOUND_S)
            ):
                raise BenchFailed(scene.log_tails(30))
            for title, unit, sides in json.loads(scene.events_file.with_name("costs.json").read_text()):
                case = new_case(cases, f"shards, GPT-2 {model}, {sharding}: {title}", unit, peer=list(sides)[-1])
                for side, values in sides.items():
                    for value in values:
                        case.add(side, value)
    return cases


def exchange(repeat):
    """Measure what a rank computes for the exchange of one step, in jobs of three sizes."""
    cases = []
    case = new_case(cases, "the exchange of ResNet-50's small state: CPU time of a rank", "ms", peer="8 ranks")
    for _ in range(repeat):
        for ranks in (8, 128, 1024):
            command = [sys.executable, str(GPT2.with_name("exchange_costs.py")), str(ranks)]
            case.add(f"{ranks} ranks", json.loads(subprocess.check_output(command, timeout=BOUND_S)))
    return cases


BENCHES = {"rescue": overhead, "shards": shards, "exchange": exchange}
