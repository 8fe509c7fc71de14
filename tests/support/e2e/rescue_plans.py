"""Seeded trainings with faults under --rescue, each compared with the same training without either.

They have what tests/lives lacks: over two ranks, low precision, `rescue_point()`, and faults inside our own threads.
"""

from __future__ import annotations

import json
import random
import re
import signal
import subprocess
from collections.abc import Sequence
from contextlib import ExitStack
from importlib.util import find_spec
from itertools import count, groupby, pairwise, takewhile
from pathlib import Path

from tests.support.e2e.checks import unchecked
from tests.support.e2e.harness import JobHarness, until

KINDS = ("trainer", "lightning", "loop", "batches")
PRELOADED = {"trainer": "transformers.trainer", "lightning": "pytorch_lightning", "loop": "torch._dynamo"}
PRELOADED["batches"] = PRELOADED["loop"]
PRELOADED |= {"sharded": "transformers.trainer", "titan": "torch._dynamo"}
PRELOADED["sharded_lightning"] = "pytorch_lightning,torch._dynamo,torch.distributed.fsdp"
PLACES = ("begin", "gradients", "update", "end", "evaluation", "save", "after")
FAULTS = (*["kill"] * 8, "raise", "node", "node", "drain")  # a new node takes long for its imports
GAP = 6
STRETCH = 4


def plan_of(seed: int, kind: str, shape: tuple[int, int], **fixed) -> dict:
    """Return a training and its faults. `shape`: nodes, and workers on each. `fixed` overrides the seed's choices."""
    chance = random.Random(seed)
    nodes, per_node = shape
    flags = ("batch_norm", "plateau", "by_epoch", "best", "average", "early")
    plan = {"seed": seed, "kind": kind, "nodes": nodes, "per_node": per_node}
    plan |= {name: chance.random() < 0.5 for name in flags}
    plan |= {name: chance.random() < 0.25 for name in ("lora", "compile", "callback")}
    plan |= {
        "accumulation": chance.choice((1, 2, 3)),
        "precision": chance.choice(("fp32", "fp32", "bf16", "fp16")),
        "loaders": chance.choice((0, 0, 0, 1)),
        "calls": 1 if kind == "loop" else chance.choice((1, 1, 2)),
        "format": chance.choice(("dict", "state", "accelerate")),
    }
    plan["lora"] &= find_spec("peft") is not None
    plan["samples"] = 4 * nodes * per_node * (5 * plan["accumulation"] + chance.choice((0, 1)))
    plan["persistent"] = bool(plan["loaders"]) and chance.random() < 0.5
    plan["noisy"] = (
        kind != "loop" if plan["loaders"] else chance.random() < 0.7
    )  # a loop's own resume lacks their draws
    plan["resumes"] = plan["calls"] == 1 and chance.random() < 0.5
    plan["faults"] = sorted((_fault(chance, plan | fixed) for _ in range(4)), key=lambda it: (it["call"], it["step"]))
    plan["stream"] = chance.random() < 0.2 and not plan["resumes"]  # Trainer's own checkpoints lose its position
    if kind != "loop":  # a resume from slots repeats one more step for its check
        plan["repeats"] = {"kill": 2, "raise": 2, "node": 2}
    if kind == "batches":
        plan["style"] = chance.choice(("epochs", "epochs", "epochs", "range", "endless"))
        plan["loader"] = chance.choice(("distributed", "random", "generator", "wrapped", "stateful", "accelerate"))
        plan |= {name: chance.random() < 0.4 for name in ("two_optimizers", "evaluates_alone")}
    return plan | fixed


def with_gaps(plan: dict) -> dict:
    """Return a longer training that saves only one step in GAP, as a healthy job does."""
    repeats = {kind: plan.get("repeats", {}).get(kind, 2) + GAP for kind in ("kill", "raise", "node", "nan")}
    repeats["node"] += GAP  # the newest snapshot may not have left its host
    plan = plan | {"gap": GAP, "repeats": repeats}
    if plan["kind"] == "titan":  # its length is fixed
        return plan
    faults = [fault | {"step": STRETCH * fault["step"] - 1} for fault in plan["faults"]]
    return plan | {"stretch": STRETCH, "samples": STRETCH * plan["samples"], "faults": faults}


def in_drawn_mode(plan: dict) -> dict:
    """Return a plan with or without gaps, by its seed. `rescue_point()` has none."""
    has_gaps = plan["kind"] != "loop" and random.Random(f"mode {plan['seed']}").random() < 0.5
    return with_gaps(plan) if has_gaps else plan


def _fault(chance: random.Random, plan: dict) -> dict:
    workers, kind = plan["nodes"] * plan["per_node"], chance.choice(FAULTS)
    if plan["nodes"] == 1 and kind in ("node", "drain"):
        kind = "kill"  # no node would be left
    if kind == "drain" and plan["callback"] and plan["kind"] in ("trainer", "sharded"):
        kind = "kill"  # the script has asked for a regular checkpoint then
    survivors = workers - (plan["per_node"] if kind == "node" else 1)
    return {
        "kind": kind,
        "call": chance.randrange(plan["calls"]),
        "step": chance.randint(1, 13),
        "place": chance.choice(PLACES[:4] if plan["kind"] == "loop" or kind == "drain" else PLACES),
        "rank": chance.randrange(workers),
        "kills_writer": kind != "drain" and survivors > 1 and chance.random() < 0.3,
    }


def run(jobs: JobHarness, plans: Sequence[dict], name: str, *options: str) -> Path:
    """Run plans of one shape in one job, and do to its nodes what their faults ask for. Return their folder."""
    folder = jobs.directory / name
    folder.mkdir(exist_ok=True)
    (folder / "plans.json").write_text(json.dumps(plans))
    names, nodes, left = (f"{name}-{number}" for number in count()), {}, {}
    shape = (f"--nnodes={plans[0]['nodes']}", f"--nproc-per-node={plans[0]['per_node']}")
    line = (
        f"--rdzv-endpoint={jobs.daemons[-1].endpoint}",
        f"--rdzv-id={name}",
        *shape,
        "--max-restarts=1000",
        "--start-method=zygote",
        "--rdzv-conf=short_rounds_max=1000",
        *options,
    )

    preloaded = ",".join({PRELOADED[it["kind"]]: None for it in plans})  # learning would wait for a free core
    line += (f"--preload={preloaded}",)

    def start() -> None:
        node = next(names)
        nodes[node] = jobs.run(
            node,
            *line,
            f"--node-name={node}",
            "-m",
            "tests.support.e2e.workers.rescued",
            str(folder),
            env={"OMP_NUM_THREADS": "1"},
        )

    def has_ended() -> bool:
        for order in folder.glob("order-*"):
            _, kind, node = order.name.split("-", 2)
            if node in nodes:  # a drained one may make one more step, and meet the next fault
                left[node] = nodes.pop(node)
                start()
            left[node].send(signal.SIGKILL if kind == "node" else signal.SIGUSR1)
            order.unlink()
        return all(it.process.poll() is not None for it in nodes.values())

    for _ in range(plans[0]["nodes"]):
        start()
    for plan in plans:  # each wait has the harness's limit
        result = folder / str(plan["seed"]) / "result.json"
        for number in range(len(plan["faults"])):
            marker = result.with_name(f"fault-{number}")
            until(lambda: has_ended() or result.exists() or marker.exists(), f"fault {number} of {plan}")  # noqa: B023
        until(lambda: has_ended() or result.exists(), f"the result of {plan}")  # noqa: B023
    until(has_ended, "the end of the job")
    assert [it.ends() for it in nodes.values()] == [0] * len(nodes)
    return folder


def differences(jobs: JobHarness, plans: Sequence[dict], *options: str) -> list[str]:
    """Return what the faults have changed, where more than one step was repeated, and all false alarms."""
    plain = run(jobs, [it | {"faults": []} for it in plans], "plain", "--max-restarts=0")
    faulty = run(jobs, plans, "faulty", "--rescue", "--drain-signals=SIGUSR1", *options)
    never_checked = unchecked(log.read_text() for log in jobs.directory.glob("faulty-*.log"))
    found = []
    for plan in plans:
        seed, wanted, got = str(plan["seed"]), _result(plain, plan), _result(faulty, plan)
        before, after = events(plain / seed), events(faulty / seed)
        problems = [*_unequal(wanted, got), *_repeats(after, plan)]
        if not _evaluations(after) <= _evaluations(before):
            problems.append("other evaluations")
        if seed in never_checked and _leaves_record(plan, faulty / seed):
            problems.append("no resume was checked")
        found += [f"seed {seed}: {it}" for it in problems]
    lines = [line for log in jobs.directory.glob("faulty-*.log") for line in log.read_text().splitlines()]
    found += [it for it in lines if re.search("resume differs|rdzv: the (frozen|script does not|rescue does not)", it)]
    if not any(fault["kind"] == "nan" for plan in plans for fault in plan["faults"]):
        found += [it for it in lines if re.search("warning: .*(not finite|weights of|slow|no step has|still run)", it)]
    return found + [f"{it} is left" for it in faulty.rglob("*.rescue")]


def _leaves_record(plan: dict, folder: Path) -> bool:
    """Return whether a worker has failed inside a step that follows a saved one. `rescue_point()` has no check."""
    faults = [fault for number, fault in enumerate(plan["faults"]) if (folder / f"fault-{number}").exists()]
    on_time = takewhile(lambda fault: fault["place"] != "after", faults)  # later ones wait for the training's end
    # After a fault at another place, a survivor or a replica may finish the step and never begin the next one.
    places = ("begin", "gradients") if plan.get("sharding") in ("hsdp", "zero0") else ("begin", "gradients", "copy")
    inside = [fault for fault in on_time if fault["place"] in places and fault["step"] > 2]
    return plan["kind"] != "loop" and any(fault["kind"] in ("kill", "raise") for fault in inside)


def harm(jobs: JobHarness, plans: Sequence[dict]) -> list[str]:
    """Return what --rescue changes in trainings without a fault, on disks that have little more than they need."""
    plans = [it | {"faults": [], "predictions": 1 << 20} for it in plans]
    plain = run(jobs, plans, "plain", "--max-restarts=0")
    with ExitStack() as stack:
        for seed in (it["seed"] for it in plans):
            (disk := jobs.directory / "small" / str(seed)).mkdir(parents=True)
            files = [it for it in (plain / str(seed)).rglob("*") if it.is_file()]
            used = sum(it.stat().st_blocks * 512 for it in files)
            used += 4096 * sum(it.suffix == ".ckpt" for it in files)  # Lightning's get 1 kB about the batch
            size = used + (32 << 10) + int(random.Random(seed).random() ** 3 * (1 << 20))
            subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={size}", "small", disk], check=True)
            stack.callback(subprocess.run, ["umount", "--lazy", disk], check=True)
        small = run(jobs, plans, "small", "--rescue", "--max-restarts=0")
        return [
            f"seed {it['seed']}: {text}" for it in plans for text in _unequal(_result(plain, it), _result(small, it))
        ]


def _result(folder: Path, plan: dict) -> dict:
    return json.loads((folder / str(plan["seed"]) / "result.json").read_text())


def events(folder: Path) -> list[dict]:
    return [json.loads(line) for line in (folder / "events").read_text().splitlines()]


def _evaluations(of: list[dict]) -> set[tuple]:
    return {(it["call"], it["evaluation"], it["loss"]) for it in of if "evaluation" in it}


def _unequal(wanted, got, path: str = "") -> list[str]:
    if isinstance(wanted, list) and isinstance(got, list):
        wanted, got = dict(enumerate(wanted)), dict(enumerate(got))
    if isinstance(wanted, dict) and isinstance(got, dict) and wanted.keys() == got.keys() and "weights" not in path:
        return [it for key in wanted for it in _unequal(wanted[key], got[key], f"{path}/{key}")][:4]
    return [] if wanted == got else [f"{path} differs"]


def _repeats(of: list[dict], plan: dict) -> list[str]:
    """Return where a round began too many steps before the end of an earlier one, on any rank."""
    faults = {it["round"]: it for it in of if "fault" in it}

    def limit(call: int, broken: int) -> int:
        """A drain saves no step of a training that had ended, so that one repeats those after its last snapshot."""
        fault = faults.get(broken)
        is_as_kill = fault is None or (fault["fault"] == "drain" and fault["call"] != call)
        return plan.get("repeats", {}).get("kill" if is_as_kill else fault["fault"], 1)

    steps = sorted((it["call"], it["round"], it["step"]) for it in of if "step" in it)
    rounds = [(key, [it[2] for it in group]) for key, group in groupby(steps, key=lambda it: it[:2])]
    return [
        f"round {number} of call {call} repeated steps {now[0]} to {last[-1]}"
        for ((earlier, broken), last), ((call, number), now) in pairwise(rounds)
        if call == earlier and last[-1] - now[0] >= limit(call, broken)
    ]
