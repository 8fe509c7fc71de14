"""What a failure costs under --rescue and under torchrun, and what --rescue costs while all is well."""

import contextlib
import json
import os
import re
import subprocess
import sys
import time
from pathlib import Path

import psutil

from tests.bench.harness import BenchFailed, scenario, sigkill, wait_for
from tests.bench.public_programs import PROGRAMS, environment, write_inputs
from tests.bench.real_scripts import new_case, settle
from tests.bench.sides import Ours, Torchrun
from tests.paths import ROOT

HALF_INTERVAL_S = float(os.environ.get("HALF_INTERVAL_S", "150"))  # from a checkpoint to the fault
TIMED_S = 0.4 * HALF_INTERVAL_S  # the end of that time, in which steps are counted
BOUND_S = 600.0
FAULTS = ("a worker is killed", "a node is killed, with a spare")
PARTS = ("noticing", "saving", "restarting", "repeating")
SAVED_STEP = 2
STEP = re.compile(rb"\{'loss': |step: +\d+ .*loss: ")
GPT2 = Path(__file__).with_name("workloads") / "gpt2_costs.py"


def failure_cost(_repeat, names=tuple(PROGRAMS)):
    """Train each public program on two nodes. Each side meets both faults once, in one job.

    The job begins at a regular checkpoint, and the next one is due after five minutes. A side that is back at the step
    of the first fault has again trained for half of that since its last checkpoint, so the second fault follows at
    once. The spare comes after the first fault, because torchrun's three nodes would compete for the two seats.
    """
    cases = []
    with scenario() as inputs:
        write_inputs(inputs.folder)
        env = environment(inputs.folder) | {"OMP_NUM_THREADS": "1"}  # the nodes share one machine
        for name in names:
            totals = [new_case(cases, title_of(name, it)) for it in FAULTS]
            parts = {part: [new_case(cases, title_of(name, it, part)) for it in FAULTS] for part in PARTS}
            step = new_case(cases, title_of(name, "a step before it"), "ms")
            common = {"worker": _after_checkpoint(name, inputs.folder, env), "env": env, "has_events": False}
            for side in (Ours(options=("--rescue",), **common), Torchrun(**common)):
                with scenario() as scene:
                    job = _Job(scene, side)
                    step.add(side.name, job.step_ms)
                    for at, fault in enumerate((job.kill_worker, job.kill_node)):
                        times = job.recover_from(fault)
                        totals[at].add(side.name, sum(times))
                        for part, seconds in zip(PARTS, times, strict=True):
                            parts[part][at].add(side.name, seconds)
    return cases


def title_of(program, fault, part=""):
    return f"cost of a failure, {program}: {fault}" + f"; {part}" * bool(part)


def _after_checkpoint(name, folder, env):
    """Let a program write a checkpoint at SAVED_STEP. Return the command that resumes there, and logs each step."""
    text, output = PROGRAMS[name].replace("{0}/out", f"{{0}}/out-{name}"), folder / f"out-{name}"
    text = re.sub(r"(--logging_steps|--metrics.log_freq) 1000000", r"\1 1", text)
    words = [it.format(folder, GPT2.parent) for it in text.split()]
    if name == "torchtitan":  # its last save has the whole state only with this option
        words = [*words[:-2], "--checkpoint.enable", "--checkpoint.interval=1000000"]  # FSDP2, and not DDP
        saves, resumes = [f"--training.steps={SAVED_STEP}", "--checkpoint.no-last-save-model-only"], []
    else:
        saves = [f"--max_steps={SAVED_STEP}", "--save_strategy=steps", f"--save_steps={SAVED_STEP}"]
        resumes = [f"--resume_from_checkpoint={output}/checkpoint-{SAVED_STEP}"]
    with scenario() as scene:
        if Ours(worker=(*words, *saves), env=env, has_events=False).standalone(scene, 2).wait(BOUND_S):
            raise BenchFailed(f"{name} has written no checkpoint\n{scene.log_tails(30)}")
    return (*words, *resumes)


class _Job:
    """Follows the steps of a job by the lines that each node prints, one for each step."""

    def __init__(self, scene, side):
        self._scene, self._side = scene, side
        self._offsets, self._step = {}, SAVED_STEP
        side.prepare(scene)
        for index in range(2):
            side.node(scene, index, "2")
        self._wait(lambda: self._steps() or None)
        time.sleep(HALF_INTERVAL_S - TIMED_S)
        steps = self._steps()
        time.sleep(TIMED_S)
        self.step_ms = 1000 * TIMED_S / (self._steps() - steps)

    def kill_worker(self):
        return sigkill(self._workers()[1].pid)

    def kill_node(self):
        """The host of torchrun's rendezvous is spared, because torchrun does not survive it."""
        node = psutil.Process(self._scene.launchers[max(self._workers())].pid)
        processes, killed_at = [node, *node.children(recursive=True)], time.time()
        for process in processes:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
        return killed_at

    def recover_from(self, fault):
        """Return the seconds of PARTS, from the fault until the job is back at the step that it had reached."""
        if isinstance(self._side, Ours):
            settle(self._side, len(self._scene.launchers))
        workers = list(self._workers().values())
        fault_at = fault()
        self._wait(lambda: not any(map(_lives, workers)) or None)
        stopped_at, reached = time.time(), self._step + self._steps()
        self._offsets = {it.pid: self._scene.log_of(it).stat().st_size for it in self._scene.launchers}
        self._wait(lambda: self._steps() or None)
        first_at = time.time()
        if len(self._scene.launchers) == 2:
            self._side.node(self._scene, 2, "2")
        logs = b"".join(self._scene.log_of(it).read_bytes() for it in self._scene.launchers)
        rescued = sorted(re.findall(rb"has rescued step (\d+): .* in ([\d.]+) s", logs), key=lambda it: int(it[0]))
        resumed = re.findall(rb"resuming from the (?:rescue|snapshot) of step (\d+)", logs)
        self._step = max((int(it) - 1 for it in resumed), default=SAVED_STEP)
        saving_s = float(rescued[-1][1]) if rescued else 0.0
        self._wait(lambda: self._step + self._steps() >= reached or None, pause_s=0.2)
        print(f"    {self._side.name} had reached step {reached}, and repeated {reached - self._step}")
        return stopped_at - fault_at - saving_s, saving_s, first_at - stopped_at, time.time() - first_at

    def _workers(self):
        """Return the workers by the number of their node."""
        found = {}
        for index, launcher in enumerate(self._scene.launchers):
            with contextlib.suppress(psutil.NoSuchProcess):
                for process in psutil.Process(launcher.pid).children(recursive=True):
                    if "RANK" in process.environ() and "RANK" not in process.parent().environ():
                        found[index] = process
        if len(found) != 2:
            raise BenchFailed(f"only the nodes {sorted(found)} train\n{self._scene.log_tails()}")
        return found

    def _steps(self):
        """Return the steps since the last fault."""
        logs = ((self._scene.log_of(it), self._offsets.get(it.pid, 0)) for it in self._scene.launchers)
        return max(len(STEP.findall(log.read_bytes(), offset)) for log, offset in logs)

    def _wait(self, look, pause_s=0.0):
        def slowly():  # reading the logs must not take a core from the job
            return look() or time.sleep(pause_s)

        if wait_for(slowly, BOUND_S) is None:
            raise BenchFailed(f"{self._side.name} has not recovered\n{self._scene.log_tails(30)}")


def _lives(process):
    with contextlib.suppress(psutil.NoSuchProcess):
        return process.status() != psutil.STATUS_ZOMBIE
    return False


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


def shards(_repeat):
    """Run GPT-2 124M in Trainer on two workers with --rescue, under FSDP2 and ZeRO-3."""
    cases = []
    for sharding in ("fsdp2", "zero3"):
        with scenario() as scene:
            worker, env = (str(GPT2.with_name("shard_costs.py")), sharding), {"PYTHONPATH": str(ROOT)}
            if (
                Ours(worker=worker, options=("--rescue", "--no-learn-imports"), env=env)
                .standalone(scene, 2)
                .wait(BOUND_S)
            ):
                raise BenchFailed(scene.log_tails(30))
            for title, unit, sides in json.loads(scene.events_file.with_name("costs.json").read_text()):
                case = new_case(cases, f"shards, GPT-2 124M, {sharding}: {title}", unit, peer=list(sides)[-1])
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


PUBLIC_BENCHES = {"failure": failure_cost}
BENCHES = {"rescue": overhead, "shards": shards, "exchange": exchange}
