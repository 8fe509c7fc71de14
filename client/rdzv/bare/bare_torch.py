"""torch's TCPStore: import it without the rest of torch, and serve one on a given socket.

The import takes a quarter of the processor time of `import torch`, and half of the memory (torch 2.13, CPU build).

The class is in the extension module `torch._C`, which is imported here with empty packages around it. torch does not
support this. So it is only done with tested versions, and the caller must be able to restart in a new process and
import all of torch.
"""

from __future__ import annotations

import importlib.util
import os
import socket
import sys
from datetime import timedelta
from importlib.machinery import SourceFileLoader
from types import ModuleType

TYPE_CHECKING = False  # as in typing, which costs milliseconds to import
if TYPE_CHECKING:
    from typing import Any

TRIED = (2, 4), (2, 13)  # the first and last tested version; of those between also 2.6, 2.8, 2.9, 2.10, 2.12

# torch's libuv server accepts a listening socket since 2.8. Before that, only the older server does.
LIBUV_TAKES_SOCKETS = (2, 8)
# For our own connection to the store, which waits behind earlier connections.
CONNECT = timedelta(seconds=60)
EVERYWHERE = ("::", "0.0.0.0")  # as the address of a listening socket


class WholeTorch(Exception):
    """Import torch as usual. No part of it was imported here."""


def tcp_store() -> Any:
    """Return the class. Raises WholeTorch. After any other exception this process cannot import torch."""
    _put_packages()
    import torch._C

    if not torch._C._c10d_init():
        raise ImportError("torch._C has no c10d")
    from torch._C._distributed_c10d import TCPStore

    return TCPStore


def version() -> tuple[int, int]:
    """Return torch's major and minor version, whether all of torch was imported or not."""
    from torch.version import __version__

    first, second = __version__.split(".")[:2]
    return int(first), int(second)


def serve(tcp_store: Any, port: int, listener_fd: int) -> Any:
    """Return a new store of this class. It serves on the listening socket, and closes it at its end."""
    with socket.socket(fileno=os.dup(listener_fd)) as listener:
        address = listener.getsockname()[0]
    return tcp_store(
        "127.0.0.1" if address in EVERYWHERE else address,  # the server is also a client of itself
        port,
        None,
        True,
        timeout=CONNECT,
        wait_for_workers=False,
        master_listen_fd=listener_fd,
        use_libuv=version() >= LIBUV_TAKES_SOCKETS,
    )


def _put_packages() -> None:
    spec = importlib.util.find_spec("torch")
    # Another loader means that this process was forked from a zygote, which has imported torch.
    if spec is None or not isinstance(spec.loader, SourceFileLoader) or not spec.origin:
        raise WholeTorch
    folders = {"torch": os.path.dirname(spec.origin)}
    folders["torch.distributed"] = os.path.join(folders["torch"], "distributed")
    for name, folder in folders.items():
        sys.modules[name] = ModuleType(name)
        sys.modules[name].__path__ = [folder]
    if not TRIED[0] <= version() <= TRIED[1]:
        for name in ("torch.version", *folders):
            del sys.modules[name]
        raise WholeTorch
