"""What a notice costs an unchanged Trainer that saves every 500 steps, if the same command then runs again."""

from __future__ import annotations

import random
import subprocess
from collections.abc import Callable

from tests.bench.harness import BenchFailed, Scenario, command_path, scenario, wait_for
from tests.bench.report import Case

SAVE_STEPS = 500
STEP_S = 0.1  # a sleep, in place of a GPU
GRACE_S = 30.0
BOUND_S = 600.0
WORKER = f"""
import os, sys, time, torch
from transformers import Trainer, TrainingArguments
from transformers.trainer_utils import get_last_checkpoint

out, is_jit = sys.argv[1], sys.argv[2] == "jit"
steps = open(sys.argv[3], "a", buffering=1)

class Net(torch.nn.Linear):
    def forward(self, x):
        if os.environ["RANK"] == "0":
            print(trainer.state.global_step, time.monotonic(), file=steps)
        time.sleep({STEP_S})
        return {{"loss": super().forward(x).square().mean()}}

torch.manual_seed(0)
os.makedirs(out, exist_ok=True)
arguments = TrainingArguments(
    out, max_steps=10**6, save_steps={SAVE_STEPS}, enable_jit_checkpoint=is_jit, use_cpu=True, report_to=[],
    disable_tqdm=True,
)
trainer = Trainer(Net(64, 64), arguments, train_dataset=[{{"x": x}} for x in torch.randn(4096, 64)])
trainer.train(resume_from_checkpoint=get_last_checkpoint(out))
"""
SIDES = {
    "torchrun": (["torchrun"], "plain"),
    "torchrun, jit": (["torchrun"], "jit"),
    "rdzvrun": (["rdzvrun", f"--drain-grace={GRACE_S:g}"], "plain"),
}


class _Run:
    """One start of the command."""

    def __init__(self, scene: Scenario, side: str, number: int) -> None:
        (name, *options), kind = SIDES[side]
        self._scene, self._steps = scene, scene.folder / f"steps-{number}"
        self._steps.touch()
        script = [str(scene.folder / "train.py"), str(scene.folder / "out"), kind, str(self._steps)]
        self._process = scene.launch(
            name, [command_path(name), "--standalone", "--nproc-per-node=2", *options, *script]
        )

    def steps(self) -> list[tuple[int, float]]:
        """Return each step that has begun, with that instant."""
        lines = self._steps.read_text().split("\n")[:-1]
        return [(int(step), float(at)) for step, at in map(str.split, lines)]

    def trains(self, count: int) -> None:
        if not wait_for(lambda: len(self.steps()) >= count or None, BOUND_S, lambda: self._process.poll() is not None):
            raise BenchFailed(f"the job has not made {count} steps\n{self._scene.log_tails()}")

    def stop(self) -> None:
        self._process.terminate()
        try:
            self._process.wait(2 * GRACE_S)
        except subprocess.TimeoutExpired as error:
            raise BenchFailed(f"the launcher has not ended\n{self._scene.log_tails()}") from error


def notices(count: int) -> list[Case]:
    """The lost time lasts from the last step before a notice until the job begins a new one, less that one step."""
    repeated = Case(f"a notice to a Trainer that saves every {SAVE_STEPS} steps|steps repeated", "steps", SAVE_STEPS)
    lost = Case("the same|time lost", "s", BOUND_S)
    for side in SIDES:
        draw = random.Random(1)
        with scenario() as scene:
            (scene.folder / "train.py").write_text(WORKER)
            run, again = _Run(scene, side, 0), 0
            for number in range(1, count + 1):
                run.trains(again + draw.randint(2, SAVE_STEPS))
                run.stop()
                last, last_at = run.steps()[-1]
                run = _Run(scene, side, number)
                run.trains(1)
                again = last + 1 - run.steps()[0][0]
                run.trains(again + 1)
                repeated.add(side, again)
                lost.add(side, run.steps()[again][1] - last_at - STEP_S)
            run.stop()
    return [repeated, lost]


BENCHES: dict[str, Callable[[int], list[Case]]] = {"notices": notices}
