"""The command `rendezvousd`."""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import Callable

from rendezvousd import logging_setup
from rendezvousd.common import aio
from rendezvousd.config.load import CannotListen, ConfigError, load

AGAIN, USAGE = 1, 2  # systemd starts the daemon again after the first, and not after the second


def main() -> None:
    """Run the daemon. Exit with 0 after SIGTERM or SIGINT, with 1 if it cannot listen now, and with 2 if the
    configuration is wrong."""
    try:
        config = load(sys.argv[1:], os.environ)
        # gRPC reads this variable when it is imported. Otherwise it prints a line for each failed handshake with etcd.
        # The daemon's own log has the reasons.
        os.environ.setdefault("GRPC_VERBOSITY", "NONE")
        from rendezvousd.app.process import serve

        logging_setup.setup(config.log_level, config.log_format)
        with aio.Runner(loop_factory=_loop_factory()) as runner:
            runner.run(serve(config))
    except (ConfigError, aio.BaseExceptionGroup) as raised:
        error, *_ = errors = aio.leaves(raised)
        if not all(isinstance(each, ConfigError) for each in errors):
            raise
        print(f"rendezvousd: error: {error}", file=sys.stderr)
        sys.exit(AGAIN if isinstance(error, CannotListen) else USAGE)


def _loop_factory() -> Callable[[], asyncio.AbstractEventLoop] | None:
    try:
        import uvloop
    except ImportError:  # there is no wheel for this platform; asyncio's own loop is only slower
        return None
    factory: Callable[[], asyncio.AbstractEventLoop] = uvloop.new_event_loop
    return factory
