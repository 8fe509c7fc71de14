"""The features of a daemon that serves one real job beside simulated ones, which have one node each."""

import contextlib
import signal
import subprocess
import sys
import time
import urllib.request

import psutil

from tests.bench import small_jobs
from tests.bench.features.launchers import BOUND_S, IDLE_S, plain
from tests.bench.harness import BenchFailed, command_path, cpu_percent, scenario, start_daemon, wait_for
from tests.bench.sides import Ours
from tests.support.ports import free_port

SIZES = (10, 1000)
SILENT_AFTER_S = 45.0  # the leases have ended, and each job has had its alert
# `watch` shows `status` until Ctrl-C, and `token` and `rescues` call no daemon. {} is the number of the turn.
COMMANDS = (
    "jobs",
    "nodes",
    "events --since=1h",
    "daemon",
    "status bench",
    "why bench",
    "goodput bench",
    "startup bench",
    "describe bench",
    "logs bench",
    "stacks bench",
    "profile bench --seconds=1",
    "wait bench --for=running",
    "store bench set key value",
    "diagnose bench -o report{}.tar.gz",
    "cordon host{}",
    "uncordon host{}",
    "set bench max_restarts=30 --yes",
    "scale bench 1:2 --yes",
    "restart bench --yes",
    "drain drain{} --yes",
    "remove remove{} --yes",
    "close close{} --yes",
)


@contextlib.contextmanager
def serving(jobs):
    """Yield the scenario, the daemon, its two ports, and the process of the simulated nodes."""
    with scenario() as scene:
        ports = free_port(), free_port()
        daemon = start_daemon(scene, ports[0], f"--http=127.0.0.1:{ports[1]}")
        nodes = scene.start("nodes", [sys.executable, "-m", small_jobs.__name__, f"127.0.0.1:{ports[0]}", str(jobs)])
        if not wait_for(lambda: "all run" in scene.log_of(nodes).read_text() or None, BOUND_S, nodes.poll):
            raise BenchFailed(scene.log_tails())
        yield scene, daemon, ports, nodes


def commands(add, repeat):
    for jobs in SIZES:
        with serving(jobs - 1) as (scene, _, (port, http_port), _):
            Ours(worker=plain(), port=port).node(scene, 0, "1", 2)
            scene.need_world(2, 0.0)
            for turn in range(min(repeat, jobs // len(small_jobs.VICTIMS))):
                for command in COMMANDS:
                    line = [command_path("rdzvctl"), f"--endpoint=127.0.0.1:{port}", *command.format(turn).split()]
                    began = time.time()
                    done = subprocess.run(line, capture_output=True, text=True, cwd=scene.folder, check=False)
                    if done.returncode:
                        raise BenchFailed(f"rdzvctl {command}: {done.stderr}")
                    add(f"`rdzvctl {command.split()[0]}`", f"{jobs:,} jobs", "s", "ours", time.time() - began)
                began = time.time()
                with urllib.request.urlopen(f"http://127.0.0.1:{http_port}/api/job") as reply:
                    reply.read()
                add("the dashboard's list", f"{jobs:,} jobs", "s", "ours", time.time() - began)


def silent(add, _repeat):
    for jobs in SIZES:
        with serving(jobs) as (_, daemon, _, nodes):
            nodes.send_signal(signal.SIGSTOP)
            time.sleep(SILENT_AFTER_S)
            percent = cpu_percent([psutil.Process(daemon.pid)], IDLE_S)
            add("CPU of the daemon for silent jobs", f"{jobs:,} jobs", "%", "ours", percent)


FEATURES = {"rdzvctl": commands, "silent": silent}
