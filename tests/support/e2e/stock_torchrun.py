"""Starts torch's own launcher with our backend."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from rendezvousd.v1 import rendezvous_pb2 as pb
from tests.support.e2e.harness import CONF, STAND_IN, JobHarness, LauncherProcess
from tests.support.e2e.torch_version import TORCH

PROGRAMS = Path(__file__).with_name("programs")
# torch 2.4 does not read entry points yet.
TORCHRUN = (
    (str(Path(sys.executable).with_name("torchrun")),) if TORCH >= (2, 5) else (sys.executable, "-m", "rdzv.torchrun")
)


def torchrun(
    jobs: JobHarness,
    name: str,
    nnodes: str,
    *,
    nproc: int = 1,
    restarts: int = 0,
    conf: Mapping[str, str] | None = None,
    endpoint: str | None = None,
    options: Sequence[str] = (),
    worker: Sequence[str] = STAND_IN,
    program: Sequence[str] = TORCHRUN,
) -> LauncherProcess:
    """Start a stock torchrun at the test's daemon."""
    texts = {**CONF, "node_name": name, **(conf or {})}
    where = endpoint if endpoint is not None else jobs.daemons[-1].endpoint
    return start(
        jobs,
        name,
        *program,
        "--rdzv-backend=rendezvousd",
        f"--rdzv-endpoint={where}",
        "--rdzv-id=job",
        f"--rdzv-conf={','.join(f'{k}={v}' for k, v in texts.items())}",
        f"--nnodes={nnodes}",
        f"--nproc-per-node={nproc}",
        f"--max-restarts={restarts}",
        *options,
        *worker,
    )


def start(jobs: JobHarness, name: str, *command: str, **env: str) -> LauncherProcess:
    """Start a program as a launcher of the test."""
    log = jobs.directory / f"{name}-{len(jobs.launchers)}.log"
    with log.open("wb") as out:
        process = subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=out,
            stderr=out,
            env=jobs.environment(name, env),
            cwd=jobs.directory,
            start_new_session=True,
        )
    launcher = LauncherProcess(name, process, log)
    jobs.launchers.append(launcher)
    return launcher


def finish(jobs: JobHarness, *launchers: LauncherProcess) -> None:
    """Let all workers succeed. All other processes must then succeed too."""
    jobs.order("finish")
    for launcher in launchers:
        assert launcher.ends() == 0, launcher.text()
    job = jobs.job()
    assert (job.phase, job.ended.outcome) == (pb.JOB_ENDED, pb.OUTCOME_SUCCEEDED)
