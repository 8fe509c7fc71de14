"""Programs that a server forks after their imports, which are most of the cost of a short test."""

import contextlib
import multiprocessing
import os
import signal
import subprocess
import threading
from multiprocessing import forkserver
from unittest import mock

_one_at_a_time = threading.Lock()  # multiprocessing knows only one server


class Server:
    """Imports `modules` once, with these variables set, when the first process is needed."""

    def __init__(self, modules, **variables):
        self._server = forkserver.ForkServer()
        self._server.set_forkserver_preload([__name__, *modules])
        self._environ = {**os.environ, **variables}  # without the changes of the test that happens to be first

    def fork(self, main, *arguments, environ, log):
        """Call `main` in a new process, whose output goes to the file `log`."""
        context = multiprocessing.get_context("forkserver")
        process = context.Process(target=_run, args=(main, arguments, dict(environ), log))
        log.touch()
        with _one_at_a_time:
            if self._environ is not None:
                with mock.patch.dict(os.environ, self._environ, clear=True):
                    self._server.ensure_running()
                self._environ = None
            with mock.patch.object(forkserver, "connect_to_new_process", self._server.connect_to_new_process):
                process.start()
        return Forked(process)


class Forked:
    """The part of `subprocess.Popen` that tests use."""

    def __init__(self, process):
        self._process = process
        self.pid = process.pid

    def poll(self):
        with _one_at_a_time:  # a start polls all processes, and only one thread can read an exit code
            return self._process.exitcode

    returncode = property(poll)

    def wait(self, timeout=None):
        self._process.join(timeout)
        if self.poll() is None:
            raise subprocess.TimeoutExpired(str(self.pid), timeout)
        return self.poll()

    def send_signal(self, number):
        if self.poll() is None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def terminate(self):
        self.send_signal(signal.SIGTERM)

    def kill(self):
        self.send_signal(signal.SIGKILL)


def _run(main, arguments, environ, log):
    os.environ.clear()
    os.environ.update(environ)
    with open(os.devnull, "rb") as nothing, log.open("wb") as out:
        for fd, file in enumerate((nothing, out, out)):
            os.dup2(file.fileno(), fd)
    main(*arguments)
