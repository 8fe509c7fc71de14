"""The store server: one process per node that serves its bootstrap stores, one for each offer.

It runs by path in the workers' interpreter, with its socket to the launcher as descriptor 3. At its start it imports
torch's store once, without the rest of torch if possible (bare_torch.py). With the argument `whole` it always imports
all of torch. The launcher passes sockets that already listen, so connections wait in the backlog until the import is
done.

Messages from the launcher have a field `do`: serve {offer_id, port} with the listening socket; drop {offer_id}.
Messages to the launcher have a field `is`: ready, when torch is imported; failed {text}, before this process exits. The
process exits when the launcher closes the socket.

The workers' Python may be older than ours. This file and its imports use only the syntax and library of Python 3.9.
"""

from __future__ import annotations

import contextlib
import ctypes
import importlib.machinery
import os
import resource
import select
import socket
import sys
from typing import TYPE_CHECKING, Any

if __name__ == "__main__":  # run by path: see __init__.py
    sys.modules["_rdzv_bare"] = type(sys)("_rdzv_bare")
    sys.modules["_rdzv_bare"].__path__ = [os.path.dirname(os.path.abspath(__file__))]
    __spec__ = importlib.machinery.ModuleSpec("_rdzv_bare.store_server", None)
    if not getattr(sys.flags, "safe_path", False):
        del sys.path[0]

from . import bare_torch
from .wire import Channel, Gone

if TYPE_CHECKING:
    from .wire import Body

WIRE_FD = 3
WHOLE = "whole"


class Holder:
    def __init__(self, channel: Channel) -> None:
        self._channel = channel
        self._stores: dict[str, Any] = {}  # by offer; the launcher drops all but the last few

    def run(self) -> None:
        """Serve until the launcher is gone, which raises Gone."""
        tcp_store = _tcp_store()
        self._channel.post({"is": "ready"})
        poll = select.poll()
        poll.register(self._channel, select.POLLIN)
        while True:
            poll.poll()
            for body, fds in self._channel.receive():
                self._handle(tcp_store, body, fds)

    def _handle(self, tcp_store: Any, body: Body, fds: list[int]) -> None:
        if body["do"] == "serve":
            [listener] = fds
            self._stores[body["offer_id"]] = bare_torch.serve(tcp_store, body["port"], listener)
        elif body["do"] == "drop":
            # This was the last reference, so the server's thread ends and the port is free.
            self._stores.pop(body["offer_id"], None)
        else:
            raise ValueError(f"unknown request from the launcher: {body['do']!r}")


def _tcp_store() -> Any:
    """Return torch's class. If it cannot be imported alone, restart this process with all of torch."""
    if sys.argv[1:] != [WHOLE]:
        try:
            return bare_torch.tcp_store()
        except bare_torch.WholeTorch:
            pass
        except Exception:  # noqa: BLE001  nothing was read or written on the wire yet
            os.set_inheritable(WIRE_FD, True)
            os.execv(sys.executable, [sys.executable, os.path.abspath(__file__), WHOLE])
    from torch.distributed import TCPStore

    return TCPStore


def _use_no_name_server() -> None:
    """Resolve names only from /etc/hosts. torch looks up the name of each client for its log, and serves no other
    client meanwhile. With a slow name server, or after a lost packet, this takes 5 s and more."""
    with contextlib.suppress(AttributeError):  # only the GNU C library has this
        ctypes.CDLL(None).__nss_configure_lookup(b"hosts", b"files")


def main() -> int:
    # Each worker of the job keeps a connection to the round's store, more than the usual limit of 1,024.
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    os.set_inheritable(WIRE_FD, False)
    channel = Channel(socket.socket(fileno=WIRE_FD))
    _use_no_name_server()
    try:
        Holder(channel).run()
    except Gone:
        return 0
    except Exception as problem:  # noqa: BLE001  its stderr is /dev/null: this is the only way to report it
        channel.post({"is": "failed", "text": f"{type(problem).__name__}: {problem}"})
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
