"""The features of a launcher. Each function passes its values to `add(feature, size, unit, side, value)`."""

import contextlib
import itertools
import json
import os
import signal
import sys
import time
from pathlib import Path

import psutil

from tests.bench import real_scripts, scenarios
from tests.bench.harness import PROBE, BenchFailed, command_path, cpu_percent, scenario
from tests.bench.sides import Ours, Torchrun

BOUND_S = 180.0
SIDES = (Torchrun, Ours)
SETTLE_S = 15.0  # until a launcher has done what follows a start
IDLE_S = 30.0  # a launcher looks at silent workers once in this time
SSH = '#!/bin/sh\nfor command; do :; done\nexec sh -c "$command"\n'


def plain(megabytes=0.0):
    return str(Path(__file__).with_name("worker.py")), str(megabytes)


@contextlib.contextmanager
def running(side, workers, nodes=1):
    """Yield a scenario with a job whose workers have all begun, and the seconds until then."""
    with scenario() as scene:
        if (taken_s := scenarios.launch(side, scene, nodes=nodes, workers=workers)) is None:
            raise BenchFailed(f"the job has not begun\n{scene.log_tails()}")
        yield scene, taken_s


def finish(scene, megabytes=0.0):
    """Let the workers print and exit. Return the seconds until the launcher has ended."""
    time.sleep(scenarios.CALM_S)
    events = scene.events()
    began = time.time()
    for event in events:
        os.kill(event.pid, signal.SIGWINCH)
    (launcher,) = scene.launchers
    os.waitid(os.P_PID, launcher.pid, os.WEXITED | os.WNOWAIT)  # Popen.wait with a limit would poll
    taken_s = time.time() - began
    if launcher.wait() or scene.log_of(launcher).stat().st_size < 0.9e6 * megabytes:
        raise BenchFailed(f"the job has failed, or has lost output\n{scene.log_tails()}")
    return taken_s


def starts_and_ends(add, repeat):
    for _, make in itertools.product(range(repeat), SIDES):
        with running(side := make(), 2) as (_, taken_s):
            add("start", "2 workers with torch", "s", side.name, taken_s)
        for workers in (2, 64):
            with running(side := make(worker=plain()), workers) as (scene, taken_s):
                add("start", f"{workers} workers", "s", side.name, taken_s)
                add("end", f"{workers} workers", "s", side.name, finish(scene))


def restarts(add, repeat):
    shapes = {
        "2 workers with torch": ((str(PROBE),), 2, 1),
        "2 nodes with torch": ((str(PROBE),), 1, 2),
        "2 workers": (plain(), 2, 1),
        "64 workers": (plain(), 64, 1),
    }
    for (size, (worker, workers, nodes)), make in itertools.product(shapes.items(), SIDES):
        with running(side := make(worker=worker), workers, nodes) as (scene, _):
            for _ in range(2 * repeat + 1):
                time.sleep(3 * scenarios.CALM_S)
                add("restart", size, "s", side.name, real_scripts.kill_worker(scene, workers * nodes))


def floor(add, repeat):
    kills, program = 2 * repeat + 1, str(Path(__file__).with_name("bare_forks.py"))
    with scenario() as scene:
        scene.launch("forks", [sys.executable, program, str(kills + 1), str(PROBE), str(scene.events_file)])
        scene.need_world(2, 0.0)
        for _ in range(kills):
            time.sleep(scenarios.CALM_S)
            add("restart without a launcher", "2 workers with torch", "s", "ours", real_scripts.kill_worker(scene))


def trainers(add, repeat):
    for (workers, size), _, make in itertools.product(((1, "1 worker"), (2, "2 workers")), range(repeat), SIDES):
        with scenario() as scene:
            real_scripts.start_job(side := make(worker=real_scripts.WORKLOADS["trainer"]), scene, workers=workers)
            taken_s = real_scripts.kill_worker(scene, workers)
            add("restart of Trainer after its first step", size, "s", side.name, taken_s)
            if workers > 1:
                real_scripts.settle(side)
                add("restart of Trainer", size, "s", side.name, real_scripts.kill_worker(scene))


def output(add, repeat):
    for megabytes, _, make in itertools.product((2, 200), range(repeat), SIDES):
        with running(side := make(worker=plain(megabytes / 2)), 2) as (scene, _):
            add("output to a file, and the end", f"{megabytes} MB", "s", side.name, finish(scene, megabytes))


def helpers(scene):
    """Return the launcher and all processes below it, except the workers."""
    launcher, workers = psutil.Process(scene.launchers[0].pid), {event.pid for event in scene.events()}
    return [process for process in (launcher, *launcher.children(recursive=True)) if process.pid not in workers]


def idle(add, _repeat):
    for workers, make in itertools.product((8, 64), SIDES):
        side = make(worker=plain())
        with scenario() as scene:
            real_scripts.start_job(side, scene, workers=workers)
            time.sleep(SETTLE_S)
            add("CPU of an idle node", f"{workers} workers", "%", side.name, cpu_percent(helpers(scene), IDLE_S))
            add("memory of that node", f"{workers} workers", "MB", side.name, real_scripts.node_mb(scene))


def descriptors(add, _repeat):
    options = ("--max-restarts=200", "--rdzv-conf=short_round=0.001")
    with running(side := Ours(worker=plain(), options=options), 2) as (scene, _):
        for number in range(1, 201):
            time.sleep(0.05)
            real_scripts.kill_worker(scene, 2)
            if number in (20, 200):
                time.sleep(3 * scenarios.CALM_S)
                add("descriptors of the launcher", f"{number} restarts", "", side.name, helpers(scene)[0].num_fds())


def stores(add, repeat):
    for _, make in itertools.product(range(repeat), SIDES):
        side = make(worker=(str(Path(__file__).with_name("store_worker.py")),))
        with scenario() as scene:
            side.prepare(scene)
            if side.node(scene, 0, "1").wait(BOUND_S):
                raise BenchFailed(scene.log_tails())
            for scope, size, taken_ms in json.loads(Path(f"{scene.events_file}.store").read_text()):
                add(f"`set` and `get` on the {scope}'s store", f"{size:,} bytes", "ms", side.name, taken_ms)


def hosts(add, repeat):
    for (count, megabytes), _ in itertools.product(((2, 2), (8, 200)), range(repeat)):
        with scenario() as scene:
            (ssh := scene.folder / "ssh").write_text(SSH)
            ssh.chmod(0o755)
            names = ",".join(f"n{number}" for number in range(count))
            command = [command_path("rdzvrun"), f"--hosts={names}", "--local-addr=127.0.0.1", *plain(megabytes / count)]
            began = time.time()
            scene.launch("hosts", [*command, str(scene.events_file)], {"PATH": f"{scene.folder}:{os.environ['PATH']}"})
            add("`--hosts`: start", f"{count} hosts", "s", "ours", scene.need_world(count, began) - began)
            add("`--hosts`: output, and the end", f"{megabytes} MB", "s", "ours", finish(scene, megabytes))


FEATURES = {
    "start": starts_and_ends,
    "restart": restarts,
    "floor": floor,
    "trainer": trainers,
    "output": output,
    "idle": idle,
    "descriptors": descriptors,
    "store": stores,
    "hosts": hosts,
}
