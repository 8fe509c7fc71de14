"""Shared by the tests of consoles, logs and signals: a launcher whose stdout and stderr the test holds itself."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Mapping
from pathlib import Path

from tests.support.e2e.harness import RDZVRUN, WORKERS, JobHarness, LauncherProcess

SPEAKER = str(WORKERS / "speaker.py")


def start(
    jobs: JobHarness,
    *arguments: str,
    stdout: int | None = None,
    stderr: int | None = None,
    env: Mapping[str, str] | None = None,
    zygote: bool = False,
    is_node: bool = True,
) -> LauncherProcess:
    """Start `rdzvrun` as a node `host` of its own job. Without a given descriptor, its output goes to a file for each
    stream: `log` is stderr, and stdout is beside it. Workers start without a zygote unless requested, because that
    would import torch first."""
    name = f"host-{len(jobs.launchers)}"
    log = jobs.directory / f"{name}.err"
    with log.open("ab") as err, out_of(log).open("ab") as out:
        process = subprocess.Popen(
            [RDZVRUN, *["--node-name=host"] * is_node, *arguments],
            stdin=subprocess.DEVNULL,
            stdout=out if stdout is None else stdout,
            stderr=err if stderr is None else stderr,
            env=jobs.environment(name, {"PET_START_METHOD": "zygote" if zygote else "exec", **(env or {})}),
            start_new_session=True,
        )
    launcher = LauncherProcess(name, process, log)
    jobs.launchers.append(launcher)
    return launcher


def out_of(log: Path) -> Path:
    """Return the file with the stdout of the launcher that has this log."""
    return log.with_suffix(".out")


def wait_for_output(jobs: JobHarness, *ranks: int) -> None:
    """Wait until these ranks have written all their output."""
    jobs.until(lambda: all((jobs.directory / f"written-{rank}").exists() for rank in ranks), "their output is written")


def read_all(fd: int) -> bytes:
    """Read until no process can write any longer, and close it."""
    data = bytearray()
    while chunk := os.read(fd, 1 << 20):
        data += chunk
    os.close(fd)
    return bytes(data)
