"""Small things that tests of several features use."""

from __future__ import annotations

import contextlib
import subprocess
from pathlib import Path

import psutil

from tests.support.e2e.harness import JobHarness

# With these, the workers of all rounds share one import of torch.
WARM = ("--start-method=zygote", "--preload=torch._dynamo", "--no-learn-imports")
WARM_ENV = {"PET_START_METHOD": "zygote", "PET_PRELOAD": "torch._dynamo", "PET_NO_LEARN_IMPORTS": "1"}
REPEATED_MAX = 2  # steps: the manual's bound for a dead worker. A copy may be one step behind, also with DDP


@contextlib.contextmanager
def small_disk(directory: Path, size: str = "1m"):
    """Mount it in a new namespace. Yield the command that runs another one there."""
    directory.mkdir()
    script = f'mount -t tmpfs -o size={size} small "$0" && echo && read -r _'
    command = ["unshare", "--mount", "sh", "-c", script, directory]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout.readline()
        yield ["nsenter", "--mount", f"--target={holder.pid}", "--wd=."]


def workers(jobs: JobHarness, node: str, script: str) -> list[psutil.Process]:
    """Return the workers of a node. The launcher, and the helpers of a worker, have other command lines."""
    return [process for process in jobs.alive(node, script) if process.cmdline()[1] == "-u"]


PASSED = "rehearsal passed: the training is the same on 2 ranks, in the 3 steps after the rescue of step 7\n"
