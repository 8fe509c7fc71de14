"""The rows of the table. Each function returns the details of a row that has passed, or raises Failed."""

from __future__ import annotations

import enum
import functools
import importlib.util
import itertools
import math
import re
import tempfile
from collections.abc import Callable
from dataclasses import dataclass

from jobs import WORKERS, Failed, Job, Layout, run
from machine import Machine

TRAIN, RECOVERS, UPDATES = WORKERS / "train.py", WORKERS / "recovers.py", WORKERS / "updates.py"
TORCHRUN = "torch.distributed.run"
RESTART = "--max-restarts=1"
HANG = "--hang-timeout=8"
SELF_TEST_S = 1200
LARGE_MODEL = ("--layers=24", "--width=4096")
LARGE_MODEL_BYTES = 11 << 30  # with its gradients and the optimizer's state
FULL_SHARE = 0.8  # of a card's free memory
# The details of these steps of the self-test name no host.
PLAIN_STEPS = ("network", "setting", "in-node")


class Needs(enum.Enum):
    """The value says why a row is skipped without this."""

    GPU = "it needs a GPU"
    REAL_GPU = "it needs a real GPU"
    PEERS = "it needs two ranks"
    TRAINER = "it needs transformers and accelerate"

    def is_met(self, machine: Machine) -> bool:
        return {
            Needs.GPU: bool(machine.cards),
            Needs.REAL_GPU: machine.has_real_gpu,
            Needs.PEERS: machine.layout.ranks > 1,
            Needs.TRAINER: all(map(importlib.util.find_spec, ("transformers", "accelerate"))),
        }[self]


@dataclass(frozen=True)
class Row:
    check: Callable[[Machine], str]
    needs: tuple[Needs, ...]


ROWS: dict[str, Row] = {}


def row(*needs: Needs) -> Callable[[Callable[[Machine], str]], None]:
    """Add a function as a row with its name."""

    def add(check: Callable[[Machine], str]) -> None:
        ROWS[check.__name__.replace("_", "-")] = Row(check, needs)

    return add


def expect(holds: object, otherwise: str) -> None:
    if not holds:
        raise Failed(otherwise)


@functools.cache
def calm_weights(layout: Layout) -> str:
    """Return the result of the training without a fault."""
    return str(run(f"training-{layout.ranks}", layout, TRAIN).value("weights"))


@functools.cache
def calm_trainer(layout: Layout) -> Job:
    return run("trainer-calm", layout, WORKERS / "trainer.py")


def expect_same_training(job: Job, layout: Layout) -> None:
    job.value("fault")
    expect(job.value("weights") == calm_weights(layout), "the weights differ from those of a run without the fault")


def last_rank(machine: Machine) -> str:
    return f"rank {machine.layout.ranks - 1} on "


@row()
def self_test(machine: Machine) -> str:
    job = run("self-test", machine.layout, "--self-test", within_s=SELF_TEST_S)
    steps = dict.fromkeys(re.findall(r"^([a-z-]+) +(ok|WARNING) +(?:[\d.]+ s +)?(.*)$", job.console, re.MULTILINE))
    texts = [details if result == "ok" else f"{step} has a warning" for step, result, details in steps]
    shown = [
        text for text, (step, result, _) in zip(texts, steps, strict=True) if step in PLAIN_STEPS or result != "ok"
    ]
    return "; ".join([f"{len(steps)} steps", *shown, *re.findall(r", (driver [\d.]+)", job.console)[:1]])


@row()
def crash(machine: Machine) -> str:
    job = run("crash", machine.layout, TRAIN, "--fault=raise", code=1)
    job.find(f"job failed: {last_rank(machine)}", "it names another rank")
    return "the job names the rank that has raised an exception"


@row()
def hang(machine: Machine) -> str:
    job = run("hang", machine.layout, RESTART, HANG, TRAIN, "--fault=hang")
    job.find(f"{last_rank(machine)}.*cause_fault", "its line is not named")
    expect_same_training(job, machine.layout)
    return "the job names the rank and its line, and restarts"


@row()
def restart(machine: Machine) -> str:
    is_large = machine.has_real_gpu and machine.free_bytes > LARGE_MODEL_BYTES
    words = (RESTART, TRAIN, "--fault=kill", *(LARGE_MODEL if is_large else ()))
    ours = run("restart", machine.alone, *words)
    theirs = run("restart-torchrun", machine.alone, *words, launcher=TORCHRUN)
    expect(ours.value("weights") == theirs.value("weights"), "the weights differ from those under torchrun")
    parts = zip(_parts(ours).items(), _parts(theirs).values(), strict=True)
    times = ", ".join(f"{name} {our_s:.2f} ({their_s:.2f})" for (name, our_s), their_s in parts)
    return f"{ours.value('model') / 1e6:.0f} M parameters; seconds, and those of torchrun: {times}"


def _parts(job: Job) -> dict[str, float]:
    """Return the seconds of each part of the restart."""
    marks = [mark for mark in job.after_fault() if mark.name != "weights"]
    parts = {mark.name: mark.at - before.at for before, mark in itertools.pairwise(marks)}
    imports_s = marks[1].value
    return {
        "in all": marks[-1].at - marks[0].at,
        "launcher": parts["imports"] - imports_s,
        **parts,
        "imports": imports_s,
    }


@row(Needs.REAL_GPU)
def full_card(machine: Machine) -> str:
    each_bytes = int(FULL_SHARE * machine.free_bytes / machine.layout.launchers)
    job = run("full-card", machine.layout, RESTART, TRAIN, "--fault=kill", f"--fill={each_bytes}")
    expect_same_training(job, machine.layout)
    return f"a restart with {FULL_SHARE:.0%} of the memory in use takes {_parts(job)['in all']:.1f} s"


@row(Needs.REAL_GPU)
def device_assert(machine: Machine) -> str:
    job = run("device-assert", machine.layout, RESTART, TRAIN, "--fault=assert")
    job.find(f"round 1 is over: {last_rank(machine)}", "it names another rank")
    expect_same_training(job, machine.layout)
    return "the job names the rank, and restarts"


@row(Needs.REAL_GPU)
def endless_kernel(machine: Machine) -> str:
    words = (RESTART, HANG, "--collective-timeout=3600", TRAIN, "--fault=endless-kernel")
    job = run("endless-kernel", machine.layout, *words)
    job.find(f"{last_rank(machine)}.*cause_fault", "its line is not named")
    expect_same_training(job, machine.layout)
    return f"--hang-timeout names its line, and the job trains again after {_parts(job)['in all']:.0f} s"


@row(Needs.REAL_GPU, Needs.PEERS)
def long_kernel(machine: Machine) -> str:
    job = run("long-kernel", machine.layout, "--collective-timeout=300", TRAIN, "--fault=long-kernel", "--timeout=10")
    expect(job.value("kernel") > 20, "the kernel has ended too early")
    expect_same_training(job, machine.layout)
    return f"with --collective-timeout, a kernel of {job.value('kernel'):.0f} s survives the script's timeout of 10 s"


@row(Needs.GPU)
def captured_update(machine: Machine) -> str:
    job = run("captured-update", machine.layout, "--hang-timeout=600", UPDATES, "captured")
    expect(job.value("is like eager"), "the weights differ from those of eager updates")
    return "no dump of the Flight Recorder breaks a capture"


@row(Needs.REAL_GPU)
def compiled_update(machine: Machine) -> str:
    job = run("compiled-update", machine.alone, UPDATES, "compiled")
    expect(job.value("is like eager"), "the weights differ from those of eager updates")
    return "the weights are those of eager updates"


@row(Needs.REAL_GPU)
def scaled_update(machine: Machine) -> str:
    job = run("scaled-update", machine.alone, UPDATES, "scaled", code=1)
    expect(job.value("longest share") < 0.5, "an update has waited for the GPU")
    made, calls = job.value("updates")
    shown = int(job.find(r"newest checkpoint: .* of step (\d+)", "no checkpoint is named"))
    expect(shown == made, f"the checkpoint of step {made} is shown as {shown}")
    return f"no hook waits for the GPU; after {calls} fused calls, the checkpoint has the true step {made}"


@row()
def nan(machine: Machine) -> str:
    run("nan", machine.alone, TRAIN, "--fault=nan").find("the weights have become NaN", "it raises no alert")
    return "the job raises an alert"


@row(Needs.REAL_GPU)
def compile_cache(machine: Machine) -> str:
    def on_new_host(name: str, cache: str) -> Job:
        with tempfile.TemporaryDirectory() as own:
            words = (f"--compile-cache={cache}", WORKERS / "compiles.py")
            return run(f"compile-cache-{name}", machine.alone, *words, variables={"TMPDIR": own})

    with tempfile.TemporaryDirectory() as shared:
        first, second = on_new_host("first", shared), on_new_host("second", shared)
    expect(first.value("compiled graphs"), "the first host has compiled nothing")
    expect(not second.value("compiled graphs"), "the second host has compiled again")
    return (
        f"the first step takes {first.value('first step'):.1f} s, and on a new host {second.value('first step'):.1f} s"
    )


@row(Needs.TRAINER)
def trainer(machine: Machine) -> str:
    calm = calm_trainer(machine.layout)
    job = run("trainer", machine.layout, RESTART, WORKERS / "trainer.py", "kill")
    job.value("fault")
    expect(job.value("weights") == calm.value("weights"), "the weights differ from those of a run without the kill")
    return "Trainer resumes after a kill, to the same weights"


@row(Needs.TRAINER, Needs.PEERS)
def trainer_resize(machine: Machine) -> str:
    calm = calm_trainer(machine.layout)
    job = run("trainer-resize", Layout(2, 1, shrinks=True), WORKERS / "trainer.py", "drain")
    steps, sizes = zip(*(mark.value for mark in job.marks if mark.name == "step" and mark.rank == 0), strict=True)
    expect({*sizes} == {1, 2}, "it has not changed its size")
    expect(steps == tuple(range(1, 21)), "it has repeated steps, so the trainer has not saved when it was asked")
    expect(math.isclose(job.value("moved"), calm.value("moved"), rel_tol=1e-3), "it ends with other weights")
    return "Trainer saves for a drain, and keeps its training on one rank"


@row()
def rescue(machine: Machine) -> str:
    job = run("rescue", machine.layout, RESTART, "--rescue", RECOVERS, "rescue")
    step = job.find(r"resuming from the \w+ of (step \d+)", "it has not resumed")
    expect_same_training(job, machine.layout)
    return f"from {step}, to the same weights"


@row(Needs.PEERS)
def in_process(machine: Machine) -> str:
    job = run("in-process", machine.layout, RESTART, "--recovery=inprocess", RECOVERS, "in-process")
    processes = {mark.value[1] for mark in job.marks if mark.name == "step" and mark.rank == 0}
    expect(len(processes) == 1, "rank 0 has lost its process")
    expect_same_training(job, machine.layout)
    fault, *_, last = (mark for mark in job.after_fault() if mark.name != "weights")
    return f"rank 0 keeps its process, and ends with the same weights {last.at - fault.at:.1f} s after the kill"


@row()
def hooks(machine: Machine) -> str:
    ours_s = run("hooks", machine.alone, UPDATES, "timed").value("update")
    theirs_s = run("hooks-torchrun", machine.alone, UPDATES, "timed", launcher=TORCHRUN).value("update")
    return f"the median update of a tiny model takes {1e6 * ours_s:.0f} µs, and under torchrun {1e6 * theirs_s:.0f} µs"
