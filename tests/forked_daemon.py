"""Daemons that a server forks after their imports, which are most of the cost of a short test."""

import contextlib
import multiprocessing
import os
import signal
import subprocess
import sys
from multiprocessing import forkserver
from unittest import mock

from rendezvousd import cli

PRELOAD = [__name__, "rendezvousd.app.process", "uvloop"]


class ForkedDaemon:
    """The part of `subprocess.Popen` that tests use. The daemon's ready line goes to the connection `ready`."""

    def __init__(self, arguments, log, ready):
        context = multiprocessing.get_context("forkserver")
        context.set_forkserver_preload(PRELOAD)
        with mock.patch.dict(os.environ, GRPC_VERBOSITY="NONE"):  # as cli.main() does before it imports gRPC
            forkserver.ensure_running()
        self._process = context.Process(target=_run, args=(arguments, dict(os.environ), log, ready))
        self._process.start()
        self.pid = self._process.pid

    def poll(self):
        return self._process.exitcode

    returncode = property(poll)

    def wait(self, timeout=None):
        self._process.join(timeout)
        if self.poll() is None:
            raise subprocess.TimeoutExpired("rendezvousd", timeout)
        return self.poll()

    def send_signal(self, number):
        if self.poll() is None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def terminate(self):
        self.send_signal(signal.SIGTERM)

    def kill(self):
        self.send_signal(signal.SIGKILL)


def _run(arguments, environ, log, ready):
    os.environ.clear()
    os.environ.update(environ)
    with log.open("wb") as out:
        os.dup2(out.fileno(), 1)
        os.dup2(out.fileno(), 2)
    with ready:
        sys.argv[1:] = [*arguments, "--ready-fd", str(os.dup(ready.fileno()))]
    cli.main()
