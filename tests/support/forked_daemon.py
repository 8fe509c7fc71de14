"""Daemons that are forked after their imports."""

import os
import sys

from rendezvousd import cli
from tests.support.forked import Server

# cli.main() sets the variable before it imports gRPC.
_server = Server([__name__, "rendezvousd.app.process", "uvloop"], GRPC_VERBOSITY="NONE")


def fork_daemon(arguments, log, ready):
    """The daemon's ready line goes to the connection `ready`."""
    return _server.fork(_main, arguments, ready, environ=os.environ, log=log)


def _main(arguments, ready):
    with ready:
        sys.argv[1:] = [*arguments, "--ready-fd", str(os.dup(ready.fileno()))]
    cli.main()
