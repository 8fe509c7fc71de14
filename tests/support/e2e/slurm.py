"""A cluster with Slurm, as far as a batch script sees it: its variables and programs. All nodes are this machine."""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from tests.support.e2e.harness import RDZVRUN, JobHarness, LauncherProcess

PROGRAMS = Path(__file__).with_name("programs")


def install(directory: Path) -> None:
    """Install sbatch, srun, scontrol and squeue in this directory."""
    (directory / "squeue").write_text("#!/bin/sh\necho RUNNING\n")
    (directory / "squeue").chmod(0o755)
    for name in ("sbatch", "srun", "scontrol"):
        (directory / name).write_text(f'#!/bin/sh\nexec {sys.executable} {PROGRAMS / name}.py "$@"\n')
        (directory / name).chmod(0o755)


class BatchJob:
    """A job of this script. `changes`: texts that a user replaces in it."""

    def __init__(self, jobs: JobHarness, script: Path, changes: Mapping[str, str]) -> None:
        self._jobs = jobs
        text = script.read_text()
        for old, new in changes.items():
            assert old in text, f"{script.name} has no {old!r}"
            text = text.replace(old, new)
        self._script = jobs.directory / script.name
        self._script.write_text(text)
        self.id = "4711"
        self._queue = jobs.directory / "queue"
        self._starts = 0
        install(jobs.directory)

    def start(self, env: Mapping[str, str] | None = None) -> LauncherProcess:
        """Start it, as Slurm does when it is submitted and when it comes back from the queue."""
        here = self._jobs.directory
        variables = {
            "FAKE_SLURM_JOB": self.id,
            "FAKE_SLURM_QUEUE": str(self._queue),
            "PATH": f"{here}:{RDZVRUN.parent}:{os.environ['PATH']}",
            **({"SLURM_RESTART_COUNT": str(self._starts)} if self._starts else {}),
        }
        self._starts += 1
        return self._jobs.start(
            "batch", str(here / "sbatch"), str(self._script), env={**variables, **(env or {})}, directory=here
        )

    def queued(self) -> Sequence[str]:
        """Return the ids of the jobs that went back into the queue."""
        return self._queue.read_text().splitlines() if self._queue.exists() else ()
