"""What a notice costs an unchanged Trainer that saves every 500 steps.

Either its only node gets the notice, and the command runs again, or one of two nodes gets it, and the other goes on.
The steps sleep, so the jobs of all sides train at the same time. Only one of them starts processes at a time.
"""

from __future__ import annotations

import random
import subprocess
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

from tests.bench.harness import BenchFailed, Scenario, scenario
from tests.bench.report import Case
from tests.bench.sides import Ours, Torchrun

SAVE_STEPS = 500
STEP_S = 0.1  # a sleep, in place of a GPU
GRACE_S = 30.0
BOUND_S = 600.0
WORKER = f"""
import glob, os, sys, time, torch
from transformers import Trainer, TrainerCallback, TrainingArguments

os.chdir(os.path.dirname(__file__))
steps = open("steps", "a", buffering=1)

class Net(torch.nn.Linear):
    def forward(self, x):
        return {{"loss": super().forward(x).square().mean()}}

class Step(TrainerCallback):
    def on_step_begin(self, args, state, control, **_):
        if state.is_world_process_zero:
            print(os.getpid(), args.world_size, state.global_step, time.monotonic(), file=steps)
        time.sleep({STEP_S})

torch.manual_seed(0)
arguments = TrainingArguments(
    "out", max_steps=10**6, save_steps={SAVE_STEPS}, enable_jit_checkpoint=sys.argv[1] == "jit", use_cpu=True,
    report_to=[], disable_tqdm=True,
)
rows = [{{"x": x}} for x in torch.randn(4096, 64)]
# A rank that saves alone leaves a folder that get_last_checkpoint() would choose, and that never loads.
whole = [os.path.dirname(path) for path in glob.glob("out/*/trainer_state.json")]
last = max(whole, key=lambda path: int(path.rpartition("-")[2]), default=None)
Trainer(Net(64, 64), arguments, train_dataset=rows, callbacks=[Step()]).train(resume_from_checkpoint=last)
"""
SIDES = ("torchrun", "torchrun, jit", "rdzvrun")
_starting = threading.Lock()


class Step(NamedTuple):
    pid: int  # of rank 0
    world_size: int
    number: int
    began_at: float


class _Job:
    def __init__(self, scene: Scenario, name: str, nodes: int, count: int) -> None:
        self._scene, self._nodes = scene, nodes
        self.steps: list[Step] = []
        (scene.folder / "train.py").write_text(WORKER)
        self._file = (scene.folder / "steps").open("a+")
        worker = (str(scene.folder / "train.py"), name.rpartition(" ")[2])
        common = {"conf": "last_call_timeout=1", "worker": worker, "has_events": False, "max_restarts": 3 * count}
        self._side = (
            Ours(options=(f"--drain-grace={GRACE_S:g}",), **common) if name == "rdzvrun" else Torchrun(**common)
        )
        if nodes > 1:
            self._side.prepare(scene)
            self._side.node(scene, 0, "1:2")
            self.await_step(lambda _: True)

    def start_node(self) -> subprocess.Popen[bytes]:
        """Start the node that gets the notices, and wait until two workers train."""
        known = {step.pid for step in self.steps}
        node = self._side.node(self._scene, 1, "1:2") if self._nodes > 1 else self._side.standalone(self._scene, 2)
        self.await_step(lambda step: step.pid not in known and step.world_size == 2)
        return node

    def await_step(self, is_it: Callable[[Step], bool]) -> None:
        """Wait until this is true of the last step that has begun."""
        give_up_at = time.monotonic() + BOUND_S
        while True:
            for *numbers, at in map(str.split, self._file.readlines()):
                self.steps.append(Step(*map(int, numbers), float(at)))
            if self.steps and is_it(self.steps[-1]):
                return
            if time.monotonic() > give_up_at:
                raise BenchFailed(f"the job does not train\n{self._scene.log_tails()}")
            time.sleep(STEP_S / 2)

    def notice(self, node: subprocess.Popen[bytes]) -> tuple[int, float, subprocess.Popen[bytes]]:
        """Return the steps that are repeated, the time that is lost, and the node that takes this one's place."""
        with _starting:
            self.await_step(lambda _: True)
            pid, known = self.steps[-1].pid, len(self.steps)
            node.terminate()
            node.wait(BOUND_S)
            if self._nodes == 1:
                node = self.start_node()
            self.await_step(lambda step: step.pid != pid)
        last = [step for step in self.steps[known - 1 :] if step.pid == pid][-1]
        self.await_step(lambda step: step.number > last.number)
        later = [step for step in self.steps[known:] if step.pid != pid]
        new = next(step for step in later if step.number > last.number)
        if self._nodes > 1:
            with _starting:
                node = self.start_node()
        return last.number + 1 - later[0].number, new.began_at - last.began_at - STEP_S, node


def _measure(name: str, nodes: int, count: int, repeated: Case, lost: Case) -> None:
    draw = random.Random(1)
    with scenario() as scene:
        with _starting:
            job = _Job(scene, name, nodes, count)
            node = job.start_node()
        for _ in range(count):
            due = job.steps[-1].number + draw.randint(2, SAVE_STEPS)
            job.await_step(lambda step, due=due: step.number >= due)
            steps, seconds, node = job.notice(node)
            repeated.add(name, steps)
            lost.add(name, seconds)


def notices(count: int) -> list[Case]:
    """The lost time lasts from the last step before a notice until the job begins a new one, less that one step."""
    cases = []
    # The second kind takes minutes, because the peers repeat steps and the node must join again.
    for nodes, title, times in ((1, "the only node", count), (2, "one of two nodes", -(-count // 6))):
        repeated = Case(f"a notice to {title}|steps repeated", "steps", SAVE_STEPS)
        lost = Case(f"a notice to {title}|time lost", "s", BOUND_S)
        with ThreadPoolExecutor(len(SIDES)) as pool:
            for future in [pool.submit(_measure, name, nodes, times, repeated, lost) for name in SIDES]:
                future.result()
        cases += [repeated, lost]
    return cases


BENCHES: dict[str, Callable[[int], list[Case]]] = {"notices": notices}
