"""Launchers that are forked after most of their imports."""

import os
import sys
from multiprocessing import Pipe

from rdzv import run
from rdzv.bare import proc_title
from tests.support.forked import Server

# Records the signals and limits of the launcher when it is imported, so no module of the list may import it.
AFTER_THE_FORK = "rdzv.node.processes.spawner_process"
MODULES = [
    __name__,
    "importlib.metadata",
    "rdzv.node.agent.step",
    "rdzv.node.cli.nesting",
    "rdzv.node.cli.options",
    "rdzv.node.connection.convert",
    "rdzv.node.connection.session",
    "rdzv.node.hosting.host_plan",
    "rdzv.node.hosting.moving",
    "rdzv.node.launcher.draining",
    "rdzv.node.output.console",
    "rdzv.node.output.failure_report",
    "rdzv.node.output.stdio",
]
# The launcher sets the variables before it imports gRPC.
_server = Server(MODULES, GRPC_VERBOSITY="ERROR", GRPC_DNS_RESOLVER="native")


def can_fork(env):
    """Return whether a fork obeys these further variables. A new Python reads some at its start."""
    return not any(name.startswith(("PYTHON", "LD_", "GRPC_", "LC_", "LANG")) for name in env)


def fork_launcher(command, environ, directory, log):
    """Return when the process looks like `command` in a session of its own."""
    reader, writer = Pipe(duplex=False)
    with reader:
        with writer:
            process = _server.fork(_main, command, directory, writer, environ=environ, log=log)
        reader.recv()
    return process


def _main(command, directory, started):
    assert AFTER_THE_FORK not in sys.modules
    os.setsid()
    os.chdir(directory)
    sys.argv[:] = command
    sys.path[:0] = os.environ["PYTHONPATH"].split(os.pathsep)
    proc_title.show([os.fsencode(word) for word in (sys.executable, *command)], dict(os.environb))
    with started:
        started.send(None)
    sys.exit(run.main())
