"""Restarts of the same scripts under torchrun, NVRx's `ft_launcher` and `rdzvrun`, for the README's table."""

import time

from tests.bench.harness import PROBE, BenchFailed, scenario
from tests.bench.real_scripts import WORKLOADS, kill_worker, new_case, settle, start_job
from tests.bench.sides import FtLauncher, Ours, Torchrun

SCRIPTS = {"torch alone": (str(PROBE),), "Trainer": WORKLOADS["trainer"]}
CALM_S = 3.0


def run(repeat, nvrx):
    """Kill a worker of each job `repeat` times. `nvrx` is the folder into which pip has installed NVRx."""
    if nvrx is not None and not (nvrx / "nvidia_resiliency_ext").is_dir():
        raise BenchFailed(f"{nvrx} has no NVRx: pip install --target {nvrx} nvidia-resiliency-ext")
    cases = []
    for name, worker in SCRIPTS.items():
        case = new_case(cases, f"peers, {name}, 1 node x 2 workers: worker SIGKILL -> first step")
        sides = [Torchrun(worker=worker), Ours(worker=worker)]
        if nvrx is not None:
            sides.append(FtLauncher(worker=worker, env={"PYTHONPATH": str(nvrx.resolve())}))
        for side in sides:
            with scenario() as scene:
                start_job(side, scene, workers=2)
                settle(side)
                for _ in range(repeat):
                    time.sleep(CALM_S)
                    case.add(side.name, kill_worker(scene))
    return cases
