"""Daemons and launchers that report another version."""

from __future__ import annotations

import sys

from tests.support.e2e.harness import JobHarness, until
from tests.support.ports import free_port

# -P: from PYTHONPATH, and not from this directory
DAEMON, LAUNCHER = (sys.executable, "-P", "-m", "rendezvousd"), (sys.executable, "-P", "-m", "rdzv.run")


def serve(jobs: JobHarness, *command: str, env: dict[str, str] | None = None) -> str:
    """Start a daemon, and return its endpoint."""
    endpoint = f"127.0.0.1:{free_port()}"
    daemon = jobs.start("daemon", *command, f"--listen={endpoint}", env=env)
    until(lambda: "serves on" in daemon.text(), "the daemon serves")
    return endpoint
