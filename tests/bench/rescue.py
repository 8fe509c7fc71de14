"""What a failure costs under --rescue and under torchrun, and what --rescue costs while all is well."""

import contextlib
import json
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

HALF_INTERVAL_S = 150.0  # from a checkpoint to the fault
TIMED_S = 60.0  # the end of that time, in which steps are counted
BOUND_S = 600.0
FAULTS = ("a worker is killed", "a node is killed, with a spare")
PARTS = ("noticing", "saving", "restarting", "repeating")
STEP = b"{'loss': "
GPT2 = Path(__file__).with_name("workloads") / "gpt2_costs.py"


def failure_cost(_repeat):
    """Train TRL's SFT script on two nodes. Each side meets both faults once, in one job.

    The first checkpoint is due after five minutes. A side that is back at the step of the first fault has again
    trained for half of that since its last checkpoint, so the second fault follows at once. The spare comes after the
    first fault, because torchrun's three nodes would compete for the two seats.
    """
    cases = []
    totals = [new_case(cases, f"cost of a failure, sft: {it}") for it in FAULTS]
    parts = {name: [new_case(cases, f"cost of a failure, {name}: {it}") for it in FAULTS] for name in PARTS}
    step = new_case(cases, "cost of a failure, sft: a step before it", "ms")
    with scenario() as inputs:
        write_inputs(inputs.folder)
        words = PROGRAMS["sft"].replace("--logging_steps 1000000", "--logging_steps 1").split()
        env = environment(inputs.folder) | {"OMP_NUM_THREADS": "1"}  # the nodes share one machine
        common = {"worker": tuple(it.format(inputs.folder) for it in words), "env": env}
        for side in (Ours(options=("--rescue",), has_events=False, **common), Torchrun(has_events=False, **common)):
            with scenario() as scene:
                job = _Job(scene, side)
                step.add(side.name, job.step_ms)
                for at, fault in enumerate((job.kill_worker, job.kill_node)):
                    times = job.recover_from(fault)
                    totals[at].add(side.name, sum(times))
                    for name, seconds in zip(PARTS, times, strict=True):
                        parts[name][at].add(side.name, seconds)
    return cases


class _Job:
    """Follows the steps of a job by the lines that each node prints, one for each step."""

    def __init__(self, scene, side):
        self._scene, self._side = scene, side
        self._offsets, self._step = {}, 0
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
        self._step, saving_s = (int(rescued[-1][0]) - 1, float(rescued[-1][1])) if rescued else (0, 0.0)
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
        return max(log.read_bytes().count(STEP, offset) for log, offset in logs)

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
BENCHES = {"rescue": overhead, "exchange": exchange}
