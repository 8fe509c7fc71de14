"""What the search for a checkpoint costs, and what the watch for saves adds to a restart."""

from __future__ import annotations

import io
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import rdzv
from tests.bench.harness import BenchFailed, command_path, scenario
from tests.bench.report import Case

CHECKPOINTS = 3000
RESTARTS = 10
BOUND_S = 120.0
WORKER = """
import os, sys, time, torch
times, life = open(sys.argv[1], "a", buffering=1), int(os.environ["TORCHELASTIC_RESTART_COUNT"])
rank, net = int(os.environ["RANK"]), torch.nn.Linear(2, 2)
optimizer = torch.optim.SGD(net.parameters(), lr=0.1)
if sys.argv[2:]:
    net.load_state_dict(torch.load(sys.argv[2])["model"])
for step in range(10_000):
    optimizer.step()
    if rank == 0 and step == 0:
        print("step", time.monotonic(), file=times)
        state = {"model": net.state_dict(), "optimizer": optimizer.state_dict()}
        torch.save(state, f"{sys.argv[1]}.out/step-{life}.pt")
    if life == RESTARTS:
        break
    if rank == 0 and step == 20:
        print("kill", time.monotonic(), file=times)
        os.kill(os.getpid(), 9)
    time.sleep(0.02)
"""


def search(repeat: int) -> Case:
    import torch

    net = torch.nn.Sequential(*(torch.nn.Linear(2, 2) for _ in range(100)))
    state = {"model": net.state_dict(), "optimizer": torch.optim.Adam(net.parameters()).state_dict()}
    torch.save(state, buffer := io.BytesIO())
    case = Case(f"CPU time of rdzv.latest_checkpoint() for {CHECKPOINTS} checkpoints", "s", BOUND_S)
    for side, name in (("files", "step-{}.pt"), ("folders", "step-{}/state.pt")):
        with tempfile.TemporaryDirectory() as folder:
            for step in range(CHECKPOINTS):
                (path := Path(folder, name.format(step))).parent.mkdir(exist_ok=True)
                path.write_bytes(buffer.getvalue())
            for _ in range(repeat):
                began_s = time.process_time()
                if (found := rdzv.latest_checkpoint(folder)) != str(path):
                    raise BenchFailed(f"it has found {found}")
                case.add(side, time.process_time() - began_s)
    return case


def restart(repeat: int) -> Case:
    case = Case("worker SIGKILL between two saves -> first step, 1 node x 2 workers", "s", BOUND_S)
    for _ in range(repeat):
        for side in ("--resume-args", "plain"):
            with scenario() as scene:
                (script := scene.folder / "train.py").write_text(f"RESTARTS = {RESTARTS}{WORKER}")
                (out := scene.folder / "times.out").mkdir()
                resumes = [f"--checkpoint-dir={out}", "--resume-args={}"] if side != "plain" else []
                command = [command_path("rdzvrun"), "--standalone", "--nproc-per-node=2", f"--max-restarts={RESTARTS}"]
                command += [
                    "--no-progress-restarts=0",
                    "--preload=torch._dynamo",
                    *resumes,
                    str(script),
                    str(scene.folder / "times"),
                ]
                if scene.launch("rdzvrun", command).wait(BOUND_S):
                    raise BenchFailed(f"the job has failed\n{scene.log_tails()}")
                times = [float(line.split()[1]) for line in (scene.folder / "times").read_text().splitlines()]
                for killed_at, step_at in zip(times[1::2], times[2::2], strict=True):
                    case.add(side, step_at - killed_at)
    return case


BENCHES: dict[str, Callable[[int], list[Case]]] = {"checkpoints": lambda repeat: [search(repeat), restart(repeat)]}
