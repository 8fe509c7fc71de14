"""Servers on the hosts of a test."""

from __future__ import annotations

import contextlib
import os
import subprocess
from pathlib import Path


class Servers(contextlib.ExitStack):
    """A scope whose end kills the servers, with all processes that they have started."""

    def __init__(self, directory: Path, env: dict[str, str]) -> None:
        super().__init__()
        self.directory, self.env = directory, {**os.environ, **env}

    def start(self, host, *command) -> subprocess.Popen[bytes]:
        """Start a server in its own PID namespace, which ends when the returned process is killed."""
        log = self.enter_context((self.directory / f"{host.name}-{Path(command[0]).name}.log").open("ab"))
        # The shell is the first process there, and reaps orphans.
        cage = ("unshare", "--pid", "--fork", "--kill-child", "--mount-proc", "bash", "-c", '"$@"; exit', "init")
        process = subprocess.Popen(
            [*host.inside, *cage, *command], env=self.env, stdin=subprocess.DEVNULL, stdout=log, stderr=log
        )
        self.callback(process.wait)
        self.callback(process.kill)
        return process

    def ask(self, host, *command, text="", env=None, check=True) -> str:
        """Return what a client prints. `text` is its input."""
        done = subprocess.run(
            [*host.inside, *command],
            input=text,
            env=self.env | (env or {}),
            cwd=self.directory,
            capture_output=True,
            text=True,
            check=False,
        )
        assert not (check and done.returncode), done.stderr
        return done.stdout.strip()
