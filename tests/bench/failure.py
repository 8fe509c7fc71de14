"""What a killed node and a killed worker cost the public programs, under --rescue and under torchrun.

Two nodes have one worker each, and ours share no folder and have a spare. Noticing lasts until the old workers have
ended, and restarting until the next round prints a step. The killed node is not the host of torchrun's rendezvous,
which torchrun could not survive.

For the cost of partners, two jobs run at once and swap their cores every 2 s. Both have fixed thresholds for glibc's
malloc, because the page faults of the default ones vary by more than that cost.
"""

import contextlib
import json
import os
import re
import shutil
import sys
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass
from pathlib import Path

import psutil

from tests.bench.harness import BenchFailed, scenario, sigkill
from tests.bench.public_programs import PROGRAMS, TEXTS, environment, write_inputs
from tests.bench.real_scripts import settle, startups
from tests.bench.report import machine
from tests.bench.sides import Ours, Torchrun

WORKER, NODE = FAULTS = ("a worker is killed", "a node is killed, with a spare")
OPTIONS = {"ours": ("--rescue",), "unsent": ("--rescue", "--rescue-bandwidth=0")}
SIDES = ("torchrun", *OPTIONS)
SHARDED = ("torchtitan", "deepspeed")  # our nodes share no folder with these. "unsent" shows what partners cost a step
PARTS = ("noticing", "saving", "restarting", "repeating")
SAVED_STEP = 2
STEPS_PER_EPOCH = TEXTS // 4  # of TRL's scripts: two workers with batches of two
START_BOUND_S = 300.0
SWAP_S = 2.0
WARM_UP_S = 20.0
HEAP_S = 40.0  # of a pair in `compare_heaps`
MINOR_FAULTS = 7  # the field of /proc/PID/stat after the name
# Depending on their heap, glibc returns the activations of some workers to the kernel in each step.
STEADY_HEAP = {"MALLOC_MMAP_THRESHOLD_": str(32 << 20), "MALLOC_TRIM_THRESHOLD_": str(4 << 30)}
POLL_S = 0.02  # the same before and after a fault, so that both meet the same load
WORKLOADS = Path(__file__).with_name("workloads")
STEP = re.compile(r"\{'loss': .*'epoch': '?(?P<epoch>[\d.]+)|step: +(?P<step>\d+) .*loss: ")
RESUMED = re.compile(r"resuming from the (?:rescue|snapshot) of step (\d+)")
RESCUED = re.compile(r"has rescued step \d+: .* in ([\d.]+) s")


@dataclass(frozen=True)
class Cost:
    """One recovery. It is a line in the file of the results."""

    program: str
    fault: str
    side: str
    period_s: float  # between two checkpoints
    seconds: dict[str, float]  # of PARTS
    reached: int  # the last step that was printed before the fault
    resumed: int  # the first one after it
    step_ms: float  # before the first fault
    output: list[str]  # of the nodes, without the steps, with the seconds since the fault
    startups: list[str]  # what `rdzvctl startup` shows for each node
    machine: dict

    @property
    def total_s(self):
        return sum(self.seconds.values())

    def __str__(self):
        parts = ", ".join(f"{part} {it:.1f}" for part, it in self.seconds.items())
        steps = f"reached step {self.reached}, resumed with {self.resumed}, {self.step_ms:.0f} ms a step"
        return f"{self.program}, {self.fault}, {self.side}: {self.total_s:.1f} s ({parts}); {steps}"


def run(programs, sides, period_s, results):
    """Measure each program on each side, and append each cost to `results`. Return whether all were measured."""
    results.parent.mkdir(parents=True, exist_ok=True)
    failures = []
    with scenario() as inputs:
        write_inputs(inputs.folder)
        for program in programs:
            with _noting(failures, program):
                _write_checkpoint(program, inputs.folder)
                for side in (it for it in sides if it != "unsent" or program in SHARDED):
                    with _noting(failures, f"{program}, {side}"):
                        if side == "unsent":
                            _compare_steps(program, inputs.folder, period_s / 2)
                        else:
                            _measure(program, side, inputs.folder, period_s, results)
    return not failures


def load(results, period_s):
    """Return the newest saved cost with this period for each (program, fault, side)."""
    lines = results.read_text().splitlines() if results.exists() else []
    costs = (Cost(**json.loads(it)) for it in lines)
    return {(it.program, it.fault, it.side): it for it in costs if it.period_s == period_s}


def table(costs):
    """Return the lines of a table of these costs."""
    rows = [("program", "fault", "launcher", *PARTS, "in all", "ratio"), ("---",) * (len(PARTS) + 5)]
    for program in PROGRAMS:
        for fault in FAULTS:
            peer = costs.get((program, fault, "torchrun"))
            for side in SIDES:
                if cost := costs.get((program, fault, side)):
                    launcher = f"`rdzvrun {' '.join(OPTIONS[side])}`" if side in OPTIONS else side
                    last = f"{cost.total_s / peer.total_s:.3f}" if peer and cost is not peer else ""
                    times = (f"{it:.{int(it < 10)}f} s" for it in (*cost.seconds.values(), cost.total_s))
                    rows.append((program, fault, launcher, *times, last))
    return [f"| {' | '.join(it)} |" for it in rows]


@contextlib.contextmanager
def _noting(failures, title):
    """Report any exception and go on, because the other jobs of a long run do not depend on this one."""
    try:
        yield
    except Exception as error:  # noqa: BLE001
        failures.append(title)
        why = error if isinstance(error, BenchFailed) else traceback.format_exc()
        print(f"{title}: could not be measured: {why}", file=sys.stderr, flush=True)


def command_of(program, inputs, output):
    """Return the command of a program that prints each step, and writes to `output`."""
    text = re.sub(r"(--logging_steps|--metrics.log_freq) 1000000", r"\1 1", PROGRAMS[program])
    if program == "torchtitan":
        text = text.replace("data_parallel_replicate_degree", "data_parallel_shard_degree")
        text += " --checkpoint.enable --checkpoint.interval=1000000"
    return [it.format(inputs, WORKLOADS, output) for it in text.replace("{0}/out", "{2}").split()]


def _write_checkpoint(program, inputs):
    """Let a short job write the program's regular checkpoint of SAVED_STEP."""
    if program == "torchtitan":  # its last save has the whole state only with this option
        saves = [f"--training.steps={SAVED_STEP}", "--checkpoint.no-last-save-model-only"]
    else:
        saves = [f"--max_steps={SAVED_STEP}", "--save_strategy=steps", f"--save_steps={SAVED_STEP}"]
    worker = (*command_of(program, inputs, inputs / f"saved-{program}"), *saves)
    with scenario() as scene:
        if Torchrun(worker=worker, env=environment(inputs), has_events=False).standalone(scene, 2).wait(START_BOUND_S):
            raise BenchFailed(f"no checkpoint was written\n{scene.log_tails(30)}")


def _new_job(scene, program, side_name, inputs, **variables):
    """Return a job that will start from the program's checkpoint."""
    output = scene.folder / "disk/out"
    is_titan = program == "torchtitan"  # which finds its checkpoint itself
    name = "checkpoint" if is_titan else f"checkpoint-{SAVED_STEP}"
    checkpoint = shutil.copytree(inputs / f"saved-{program}" / name, output / name)
    resumes = [] if is_titan else [f"--resume_from_checkpoint={checkpoint}"]
    worker = (*command_of(program, inputs, output), *resumes)
    common = {"worker": worker, "env": environment(inputs) | variables, "has_events": False}
    if side_name in OPTIONS and program in SHARDED:
        common["own_disk"] = output.parent
    return _Job(scene, Ours(options=OPTIONS[side_name], **common) if side_name in OPTIONS else Torchrun(**common))


def compare_heaps(programs, repeat):
    """Print pairs of jobs with glibc's default malloc: in turn two without partners (A/A), and one of each (B/A)."""
    with scenario() as inputs:
        write_inputs(inputs.folder)
        for program in programs:
            _write_checkpoint(program, inputs.folder)
            for side in ("unsent", "ours") * repeat:
                (first_s, second_s), faults = _pair(program, inputs.folder, side, HEAP_S, {})
                kind = "A/A" if side == "unsent" else "B/A"
                counts = " and ".join(f"{count:,.0f}" for count in faults)
                print(f"{program}, {kind}: {first_s / second_s:.3f}, with {counts} page faults a step", flush=True)


def _compare_steps(program, inputs, seconds):
    """Print what partners add to a step."""
    (with_partners, without), _ = _pair(program, inputs, "ours", seconds, STEADY_HEAP)
    times = f"{1000 * with_partners:.0f} ms with partners, and {1000 * without:.0f} ms without"
    print(f"{program}: a step takes {times}: {with_partners / without:.3f} times as long", flush=True)


def _pair(program, inputs, first_side, seconds, variables):
    """Return the seconds and the page faults of a step, for this side and for a job without partners.

    Runs differ by more than the sides do, so both jobs run at once, on a core each.
    """
    with scenario() as first, scenario() as unsent, ThreadPoolExecutor(2) as threads:
        scenes = ((first_side, first), ("unsent", unsent))
        jobs = [_new_job(scene, program, side, inputs, **variables) for side, scene in scenes]
        list(threads.map(_Job.start, jobs))  # together, so that they have the same batches
        for job in jobs:
            job.settle()
        _mean_steps_s(jobs, WARM_UP_S)
        before = {job: (job.page_faults(), job.steps()) for job in jobs}
        steps_s = _mean_steps_s(jobs, seconds)
        return steps_s, [
            (job.page_faults() - faults) / (job.steps() - steps) for job, (faults, steps) in before.items()
        ]


def _mean_steps_s(jobs, seconds):
    """Let two jobs train and swap their cores. Return the mean time of each one's whole steps."""
    cores = sorted(os.sched_getaffinity(0))[:2]
    seen_at = {job: {} for job in jobs}  # by the number of steps
    for _ in range(round(seconds / SWAP_S)):
        cores.reverse()
        for job, core in zip(jobs, cores, strict=True):
            job.pin(core)
        for _ in range(round(SWAP_S / POLL_S)):
            time.sleep(POLL_S)
            for job, instants in seen_at.items():
                instants.setdefault(job.steps(), time.monotonic())
    means_s = []
    for instants in seen_at.values():
        _, first, *_, last = instants
        means_s.append((instants[last] - instants[first]) / (last - first))
    return means_s


def _pin(scene, core):
    for started in scene.processes:
        parent = psutil.Process(started.pid)
        for process in (parent, *parent.children(recursive=True)):
            with contextlib.suppress(psutil.NoSuchProcess, ProcessLookupError):
                for thread in process.threads():
                    os.sched_setaffinity(thread.id, {core})


def _measure(program, side_name, inputs, period_s, results):
    """Let one job of two nodes meet both faults.

    A job that is back at the step of the first fault is again half a period past its checkpoint, so the second fault
    follows at once. The node is killed first, which uses up the spare. With a spare, three nodes of torchrun would
    compete for two seats after the kill of a worker, and that can take minutes.
    """
    with scenario() as scene:
        job = _new_job(scene, program, side_name, inputs)
        step_ms = job.train(period_s / 2)
        for fault in (NODE, WORKER):
            if fault == WORKER:
                job.settle()  # a worker that resumes has made new imports
            found = job.recover_from(fault, START_BOUND_S + period_s)
            cost = Cost(program, fault, side_name, period_s, step_ms=step_ms, machine=machine(), **found)
            with results.open("a") as file:
                file.write(json.dumps(asdict(cost)) + "\n")
            print(cost, flush=True)


class _Round:
    """What the nodes have printed since the last workers ended."""

    def __init__(self):
        self.lines = []  # (instant, node, text), without the steps
        self.first = None  # the match of STEP for the first step
        self.counts = {}  # of the steps, by node

    def add(self, node, text):
        if found := STEP.search(text):
            self.first = self.first or found
            self.counts[node] = self.counts.get(node, 0) + 1
        else:
            self.lines.append((time.time(), node, text))

    @property
    def steps(self):
        return max(self.counts.values(), default=0)

    def first_step(self):
        """Return the number of the first step. TRL prints only the epoch, which is exact up to epoch 10."""
        return int(self.first["step"] or round(float(self.first["epoch"]) * STEPS_PER_EPOCH))


class _Job:
    """Follows the steps of a job by the lines that each node prints, one for each step."""

    def __init__(self, scene, side):
        self._scene, self._side = scene, side
        self._offsets, self._round, self._resumed = {}, _Round(), 0
        self._nodes = [0, 1]  # that should run

    def start(self):
        """Start two nodes, and wait for their first step."""
        self._side.prepare(self._scene)
        for index in self._nodes:
            self._side.node(self._scene, index, "2")
        self._wait("a first step", lambda: self._round.steps)

    def steps(self):
        """Return the number of steps that the present workers have printed."""
        self._read()
        return self._round.steps

    def page_faults(self):
        """Return the minor faults of both workers so far."""
        lines = (Path(f"/proc/{worker.pid}/stat").read_text() for worker in self._workers().values())
        return sum(int(line.rpartition(")")[2].split()[MINOR_FAULTS]) for line in lines)

    def pin(self, core):
        _pin(self._scene, core)

    def train(self, seconds):
        """Start the job at its checkpoint, add a spare, and train this long. Return the milliseconds of a step."""
        self.start()
        began_at, bound_s = time.time(), START_BOUND_S + seconds
        self._note_first_step(is_from_checkpoint=True)
        self._side.node(self._scene, 2, "2")
        self._nodes.append(2)
        self.settle()
        timed_at = self._wait("the timed steps", lambda: time.time() > began_at + seconds / 2, seconds)
        steps = self._round.steps
        ended_at = self._wait(
            "the fault", lambda: time.time() > began_at + seconds and self._round.steps > steps, bound_s
        )
        return 1000 * (ended_at - timed_at) / (self._round.steps - steps)

    def settle(self):
        """Wait until all zygotes have learned their imports."""
        if isinstance(self._side, Ours):
            settle(self._side, len(self._nodes))

    def recover_from(self, fault, bound_s):
        """Cause the fault, and wait until the job is back at its step. Return the fields of Cost that this shows."""
        is_ours = isinstance(self._side, Ours)
        workers = self._workers()
        victim = max(workers)  # not node 0: torchrun does not survive the host of its rendezvous
        self._read()
        before = self._round
        fault_at = sigkill(workers[victim].pid) if fault == WORKER else self._kill_node(victim)
        stopped_at = self._wait("the end of the workers", lambda: not any(map(_lives, workers.values())))
        reached, self._round = self._step(), _Round()
        first_at = self._wait("a first step", lambda: self._round.steps)
        self._note_first_step(is_from_checkpoint=not is_ours)
        back_at = self._wait(f"step {reached}", lambda: self._step() >= reached, bound_s)
        # An earlier line of a worker may explain the cost, such as one about fewer copies.
        lines = [it for it in before.lines + self._round.lines if it[0] > fault_at or "rdzv: " in it[2]]
        saving_s = max((float(it[1]) for *_, text in lines if (it := RESCUED.search(text))), default=0.0)
        times = (stopped_at - fault_at - saving_s, saving_s, first_at - stopped_at, back_at - first_at)
        return {
            "seconds": dict(zip(PARTS, times, strict=True)),
            "reached": reached,
            "resumed": self._resumed,
            "output": [f"{at - fault_at:.2f} node {node}: {text}" for at, node, text in lines],
            "startups": [" ".join(str(it).split()) for it in startups(self._side)] if is_ours else [],
        }

    def _step(self):
        return self._resumed + self._round.steps - 1

    def _note_first_step(self, *, is_from_checkpoint):
        """Raises BenchFailed unless the program itself has printed the step that its source of state implies."""
        printed = self._round.first_step()
        if is_from_checkpoint:
            self._resumed, slack = SAVED_STEP + 1, 0
        elif found := [it for *_, text in self._round.lines if (it := RESUMED.search(text))]:
            self._resumed, slack = int(found[-1][1]), 0 if self._round.first["step"] else printed // 1000
        else:
            raise BenchFailed(f"step {printed} follows no rescue and no snapshot\n{self._output()}")
        if abs(printed - self._resumed) > slack:
            raise BenchFailed(f"the job has resumed with step {printed}, not {self._resumed}\n{self._output()}")

    def _output(self):
        return "\n".join(f"node {node}: {text}" for _, node, text in self._round.lines)

    def _kill_node(self, index):
        node = psutil.Process(self._scene.launchers[index].pid)
        processes, killed_at = [node, *node.children(recursive=True)], time.time()
        for process in processes:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
        self._nodes.remove(index)
        return killed_at

    def _workers(self):
        """Return the workers by the number of their node."""
        found = {}
        for index in self._nodes:
            for process in psutil.Process(self._scene.launchers[index].pid).children(recursive=True):
                with contextlib.suppress(psutil.NoSuchProcess):
                    if "RANK" in process.environ() and "RANK" not in process.parent().environ():
                        found[index] = process
        if len(found) != 2:
            raise BenchFailed(f"only the nodes {sorted(found)} train\n{self._scene.log_tails()}")
        return found

    def _read(self):
        """Read the new whole lines of each node."""
        for index, launcher in enumerate(self._scene.launchers):
            with self._scene.log_of(launcher).open("rb") as log:
                log.seek(offset := self._offsets.get(index, 0))
                whole, newline, _ = log.read().rpartition(b"\n")
            self._offsets[index] = offset + len(whole + newline)
            for text in whole.decode(errors="replace").splitlines():
                self._round.add(index, text)

    def _wait(self, what, is_there, bound_s=START_BOUND_S):
        """Return the instant at which `is_there` holds. All output up to that instant is read."""
        give_up_at = time.time() + bound_s
        while self._read() or not is_there():
            if time.time() > give_up_at or any(self._scene.launchers[it].poll() is not None for it in self._nodes):
                raise BenchFailed(f"the job has not reached {what}\n{self._scene.log_tails(30)}")
            time.sleep(POLL_S)
        self._read()
        return time.time()


def _lives(process):
    with contextlib.suppress(psutil.NoSuchProcess):
        return process.status() != psutil.STATUS_ZOMBIE
    return False
