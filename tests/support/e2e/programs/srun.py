"""Stands in for Slurm's srun: runs a command once on each node, with the variables that Slurm sets for each task.

FAKE_SLURM_NODES has a command for each node, which runs its arguments there. As in Slurm, the exit code is the greatest
of all tasks, USR1 is passed on to the tasks, TERM kills them, and on this cluster a task that fails ends the others
unless an option forbids it.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import subprocess
import sys

STEP = "0"
FOREVER_S = 1_000_000


def main() -> None:
    if "--overlap" in sys.argv:
        return  # the step that watches the first node: see tests/project/platforms
    parser = argparse.ArgumentParser(allow_abbrev=False)
    parser.add_argument("--no-kill", action="store_true")
    parser.add_argument("--kill-on-bad-exit", type=int, default=1)
    parser.add_argument("--wait", type=int, default=FOREVER_S)
    parser.add_argument("--cpus-per-task", type=int)
    parser.add_argument("--output")  # all output goes to that of the script
    parser.add_argument("--open-mode")
    parser.add_argument("command", nargs=argparse.REMAINDER)
    options = parser.parse_args()
    nodes: dict[str, list[str]] = json.loads(os.environ["FAKE_SLURM_NODES"])
    count, names = str(len(nodes)), ",".join(nodes)
    job = {
        "SLURM_JOB_ID": os.environ.get("SLURM_JOB_ID", "4711"),
        "SLURM_JOB_NUM_NODES": count,
        "SLURM_JOB_NODELIST": names,
        "SLURM_NNODES": count,
        "SLURM_NTASKS": count,
        "SLURM_STEP_ID": STEP,
        "SLURM_STEP_NUM_NODES": count,
        "SLURM_STEP_NUM_TASKS": count,
        "SLURM_STEP_NODELIST": names,
    }
    tasks: list[subprocess.Popen[bytes]] = []

    def pass_on(number: int, _: object) -> None:
        for task in tasks:
            task.send_signal(signal.SIGKILL if number == signal.SIGTERM else number)

    signal.signal(signal.SIGUSR1, pass_on)
    signal.signal(signal.SIGTERM, pass_on)
    for rank, (name, inside) in enumerate(nodes.items()):
        variables = {
            "SLURM_PROCID": str(rank),
            "SLURM_NODEID": str(rank),
            "SLURM_LOCALID": "0",
            "SLURMD_NODENAME": name,
        }
        tasks.append(
            subprocess.Popen([*inside, *options.command], env={**os.environ, **job, **variables, "HARNESS_NODE": name})
        )
    sys.exit(wait_for_all(tasks, stop_at_failure=bool(options.kill_on_bad_exit)))


def wait_for_all(tasks: list[subprocess.Popen[bytes]], *, stop_at_failure: bool) -> int:
    """Return the greatest exit code."""
    codes: list[int] = []
    by_pid = {task.pid: task for task in tasks}
    while len(codes) < len(tasks):
        pid, status = os.wait()
        task = by_pid[pid]
        task.returncode = os.waitstatus_to_exitcode(status)
        codes.append(task.returncode if task.returncode >= 0 else 128 - task.returncode)
        if codes[-1] and stop_at_failure:
            for other in tasks:
                other.kill()
    return max(codes)


if __name__ == "__main__":
    main()
