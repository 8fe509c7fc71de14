"""Restarts of a compiled model on hosts with private disks, after a killed worker and with a cold spare."""

import contextlib
import shutil
import tempfile
import time
from pathlib import Path

import psutil

from tests.bench.harness import BenchFailed, scenario, sigkill
from tests.bench.real_scripts import kill_worker, settle
from tests.bench.report import Case
from tests.bench.sides import FtLauncher, Ours, Torchrun

WORKER = (str(Path(__file__).with_name("workloads") / "with_compile.py"),)
BOUND_S = 400.0
SPARE = 2


def run(repeat, nvrx):
    """Measure each launcher `repeat` times. `nvrx` is the folder into which pip has installed NVRx."""
    if nvrx is not None and not (nvrx / "nvidia_resiliency_ext").is_dir():
        raise BenchFailed(f"{nvrx} has no NVRx: pip install --target {nvrx} nvidia-resiliency-ext")
    of_worker = Case("compiled, 2 nodes: worker SIGKILL -> first step", "s", BOUND_S)
    of_host = Case("compiled, 2 nodes and a cold spare: host SIGKILL -> first step", "s", BOUND_S)
    print(of_worker.title, of_host.title, sep="\n", flush=True)
    with tempfile.TemporaryDirectory(prefix="rdzv-bench-") as folder:
        for number in range(repeat):
            shared = Path(folder, str(number))
            sides = [
                Ours(worker=WORKER, options=(f"--compile-cache={shared}-ours",)),
                Torchrun(worker=WORKER),
                Torchrun(name="torchrun, shared", worker=WORKER, env={"TORCHINDUCTOR_CACHE_DIR": str(shared)}),
            ]
            if nvrx is not None:
                env = {"PYTHONPATH": str(nvrx.resolve()), "NVRX_ENABLE_MULTI_LAUNCHERS_PER_NODE": "1"}
                sides.append(FtLauncher(worker=WORKER, env=env))
            for side in sides:
                for case, seconds in zip((of_worker, of_host), _measure(side, Path(folder, "seed")), strict=True):
                    case.add(side.name, seconds)
    return [of_worker, of_host]


def _measure(side, seed):
    """Return the seconds after a killed worker, and after a killed host.

    The first two hosts begin with `seed`, the caches of an earlier job. That only shortens the first start.
    """
    with scenario() as scene:

        def start(index):
            disk = scene.folder / f"disk-{index}"
            disk.mkdir()
            if index != SPARE and seed.exists():
                shutil.copytree(seed, disk, dirs_exist_ok=True)
            side.env["TMPDIR"] = str(disk)
            return side.node(scene, index, "2")

        side.prepare(scene)
        began = time.time()
        start(0)
        lost = start(1)
        scene.need_world(2, began, BOUND_S)
        if not seed.exists():
            for caches in scene.folder.glob("disk-0/torchinductor_*"):
                shutil.copytree(caches, seed / caches.name)
        settle(side, 2)
        worker_s = kill_worker(scene)
        start(SPARE)
        settle(side, 3)
        launcher = psutil.Process(lost.pid)
        processes, killed_at = [launcher, *launcher.children(recursive=True)], time.time()
        for process in processes:
            with contextlib.suppress(ProcessLookupError):
                sigkill(process.pid)
        formed_at = scene.wait_for_world(2, killed_at, BOUND_S)
        return worker_s, None if formed_at is None else formed_at - killed_at
