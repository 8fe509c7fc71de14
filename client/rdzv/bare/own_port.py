"""Warn a script that waits for a bootstrap store at its own port.

The launcher serves the store, so all ranks are clients, and none opens another one. torch reports that only after its
timeout, which is 30 minutes with gloo.
"""

from __future__ import annotations

import functools
import os
import sys

TYPE_CHECKING = False  # as in typing, which costs milliseconds to import
if TYPE_CHECKING:
    from collections.abc import Callable
    from types import ModuleType
    from typing import Any

MODULE = "torch.distributed.rendezvous"
WAIT_S = 5.0  # a store that the script has opened, or that the daemon forwards to, answers sooner
WARNING = (
    "rdzv: warning: the script waits for a store at {host} port {port}, and the launcher serves it at port {served}; "
    "use init_method='env://', and do not set MASTER_PORT in the script; or give --master-port={port}\n"
)


def watcher() -> Callable[[ModuleType], None]:
    """Return the hook for MODULE. Call this before the script can have changed the variables."""
    return functools.partial(_watch, os.environ.get("MASTER_PORT"))


def _watch(served: str | None, module: ModuleType) -> None:
    stock = getattr(module, "_create_c10d_store", None)
    if stock is None or served is None or os.environ.get("LOCAL_RANK") != "0":
        return

    @functools.wraps(stock)
    def create_store(hostname: str, port: int, *args: Any, **named: Any) -> Any:
        if str(port) == served or os.environ.get("TORCHELASTIC_USE_AGENT_STORE") != "True":
            return stock(hostname, port, *args, **named)
        import threading

        timer = threading.Timer(WAIT_S, sys.stderr.write, [WARNING.format(host=hostname, port=port, served=served)])
        timer.start()
        try:
            return stock(hostname, port, *args, **named)
        finally:
            timer.cancel()

    vars(module)["_create_c10d_store"] = create_store
