"""The node's bootstrap stores.

Each offer of the node has a fresh store that other nodes can reach. The launcher itself binds the socket and listens,
so the address is known at once, and no other process can take the port. The store server, a helper process, then serves
the socket as a torch TCPStore. Until it has imported torch, connections wait in the socket's backlog.
"""

from __future__ import annotations

import os
import socket
from pathlib import Path
from typing import TYPE_CHECKING

from rdzv import bare
from rdzv.node.processes.interpreter import workers_python
from rdzv.node.processes.link import ProcessSocket
from rdzv.node.processes.ports import NoPort, StoreOpenError, StorePorts
from rdzv.node.processes.spawner_process import SpawnError

if TYPE_CHECKING:
    from rdzv.bare.wire import Body
    from rdzv.node.processes.supervisor import Supervisor


class StoresUnavailable(StoreOpenError):
    """The store server does not run. It must be started again."""


class StoreServer:
    """The stores of one node. If the store server dies (HelperEnded with `NAME`), all stores are lost. `start` then
    starts a new server, and used ports stay reserved."""

    NAME = "store-server"

    def __init__(self, *, fork: bool = False) -> None:
        """`fork`: the supervisor's zygote forks the server, if there is one, which saves the import of torch."""
        self._fork = fork
        self._whole = False  # the last server died: the next one imports all of torch
        self._link: ProcessSocket | None = None
        self._open: dict[str, int] = {}  # offer → port
        self._ports = StorePorts()
        self._fixed: socket.socket | None = None
        self._ready = False
        self.problem = ""  # the server's last error
        self.unusable = False  # the server failed before it could serve any store, and the next one would too

    @property
    def running(self) -> bool:
        """Return whether there is a server to open stores with."""
        return self._link is not None

    async def start(self, supervisor: Supervisor) -> None:
        """Start the server. Return before it is ready; stores can be opened at once. Raises SpawnError."""
        self._lose()
        self._ready, self.problem, self.unusable = False, "", self._whole
        try:
            ours, theirs = socket.socketpair()
        except OSError as refused:
            raise SpawnError(f"cannot create a socket to the store server: {refused.strerror}") from refused
        with theirs:
            link = self._link = ProcessSocket(ours, self._receive, lambda: self._gone(link))
            try:
                argv = [*_argv(), "whole"] if self._whole else _argv()
                await supervisor.begin_helper(self.NAME, argv, _env(), [theirs.fileno()], fork=self._fork)
            except BaseException:
                self._lose()
                raise

    async def open(self, offer_id: str, port_range: tuple[int, int] | None = None, address: str = "") -> int:
        """Open a fresh, empty store for this offer. Return its port, which accepts connections from now on.
        `port_range`: the first and last port allowed. `address`: the only one to listen on; empty: all. Raises NoPort,
        and StoresUnavailable without a server."""
        if self._link is None:
            raise StoresUnavailable(self.problem or "the store server does not run")
        if offer_id in self._open:
            raise ValueError(f"offer {offer_id} has a store")
        if self._fixed is not None:
            return int(self._fixed.getsockname()[1])
        with self._ports.listen(port_range, address) as listener:  # the server has its own copy
            port: int = listener.getsockname()[1]
            try:
                self._link.post({"do": "serve", "offer_id": offer_id, "port": port}, [listener.fileno()])
            except OSError as refused:  # this process has no free descriptor for the copy
                raise NoPort(f"cannot hand port {port} to the store server: {refused.strerror}") from refused
        self._open[offer_id] = port
        return port

    def fix_port(self, listener: socket.socket) -> None:
        """Serve all stores on this socket, each from `begin_round` on. This is only for a job of one node, where no
        worker of an earlier round is left by then."""
        self._fixed = listener

    def begin_round(self, offer_id: str) -> None:
        """Prepare for workers that meet at the store of this offer. Raises OSError."""
        if self._fixed is None or (link := self._link) is None:
            return
        for earlier in tuple(self._open):
            link.post({"do": "drop", "offer_id": earlier})
        port = self._fixed.getsockname()[1]
        self._open = {offer_id: port}
        link.post({"do": "serve", "offer_id": offer_id, "port": port}, [self._fixed.fileno()])

    async def drop(self, offer_id: str) -> None:
        """Drop a store: its connections end and its port is freed. No-op if the offer is unknown."""
        port = self._open.pop(offer_id, None)
        if port is not None:
            self._ports.rest(port)
            if self._link is not None:
                self._link.post({"do": "drop", "offer_id": offer_id})

    def notice_end(self) -> None:
        """Record that the server's process has ended. Its last message and the end of its socket may still be unread,
        and until then `open` would return ports that nothing serves."""
        if (link := self._link) is not None:
            link.finish()
            self._gone(link)

    async def close(self) -> None:
        """End the server. Idempotent."""
        self._lose()

    def _receive(self, body: Body) -> None:
        if body["is"] == "ready":
            self._ready, self.unusable = True, False
        else:
            self.problem, self.unusable = body["text"], not self._ready

    def _gone(self, link: ProcessSocket) -> None:
        if self._link is link:  # not for the end of an earlier server
            self._whole = True
            self._lose()

    def _lose(self) -> None:
        """Forget the server and all its stores."""
        if self._link is not None:
            self._link.close()
            self._link = None
        for port in self._open.values():
            self._ports.rest(port)
        self._open.clear()


def _argv() -> list[str]:
    """Return the server's command line, with the workers' interpreter as torchrun chooses it."""
    return [workers_python(os.environ), str(Path(bare.__file__).with_name("store_server.py"))]


def _env() -> dict[str, str]:
    """Return the launcher's environment with settings that make `import torch` cheaper."""
    return {
        **os.environ,
        "OMP_NUM_THREADS": "1",
        "CUDA_VISIBLE_DEVICES": "",
        "TORCH_DEVICE_BACKEND_AUTOLOAD": "0",
        "PYTHONSAFEPATH": "",  # the script imports modules from its own folder
    }
