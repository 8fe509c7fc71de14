"""What --rescue costs while all is well."""

import json
import re
import subprocess
import sys
import time
from pathlib import Path

from tests.bench.harness import BenchFailed, scenario
from tests.bench.real_scripts import new_case
from tests.bench.sides import Ours
from tests.support.paths import ROOT

BOUND_S = 600.0
SHARDINGS = ("fsdp2", "zero3")
GPT2 = Path(__file__).with_name("workloads") / "gpt2_costs.py"


def overhead(_repeat):
    """Run GPT-2 124M in Trainer on two workers, without and with --rescue."""
    cases = []
    titles = {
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
    return cases + loop()


def loop():
    """Run the same model in a hand-written loop, which is copied in each step."""
    cases = []
    case = new_case(cases, "rescue, GPT-2 124M: what a DDP loop waits for its point and its copy", "ms", peer="step")
    with scenario() as scene:
        options = ("--rescue", "--no-learn-imports", f"--rescue-dir={scene.events_file.parent}")
        if Ours(worker=(str(GPT2.with_name("loop_costs.py")),), options=options).standalone(scene, 2).wait(BOUND_S):
            raise BenchFailed(scene.log_tails(30))
        for side, values in json.loads(scene.events_file.with_name("costs.json").read_text()).items():
            for value in values:
                case.add(side, 1000 * value)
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


def snapshots(repeat, *, is_small=False):
    """Run a sharded loop on one worker, so that a core is spare, and end it with SIGTERM."""
    cases, sizes = [], ("2", "256", "10") if is_small else ("12", "2048", "30")
    title = f"snapshots of {int(sizes[0]) * 12.6:.0f} MB"
    steps = new_case(cases, f"{title}: a step", "ms", peer="without a copy")
    written = new_case(cases, f"{title}: written in an hour, at the interval that the job has chosen", "GB")
    leaving = new_case(cases, f"{title}: a node leaves", peer="its write")
    for _ in range(repeat):
        with scenario() as scene:
            side = Ours(
                worker=(str(GPT2.with_name("snapshot_costs.py")), *sizes), options=("--rescue", "--no-learn-imports")
            )
            launcher, path = side.standalone(scene, 1), scene.events_file.with_name("costs.json")
            while not path.exists():
                if launcher.poll() is not None:
                    raise BenchFailed(scene.log_tails(30))
                time.sleep(0.1)
            began_at, costs = time.monotonic(), json.loads(path.read_text())
            launcher.terminate()
            launcher.wait(BOUND_S)
            leaving.add("SIGTERM to exit", time.monotonic() - began_at)
            leaving.add("its write", float(re.findall(r"B\s+in (\S+) s,", scene.log_of(launcher).read_text())[-1]))
            written.add("ours", costs["gb_an_hour"][-1])
            for key in ("with", "without"):
                for value in costs[key]:
                    steps.add(f"{key} a copy", value)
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


BENCHES = {"rescue": overhead, "shards": shards, "snapshots": snapshots, "exchange": exchange}
