"""One socket to each worker of this node, which the worker inherits at its start."""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Collection
from typing import TYPE_CHECKING

from rdzv.node.processes.link import ProcessSocket

if TYPE_CHECKING:
    from rdzv.bare.wire import Body

PLACE = 3  # the first descriptor that a worker inherits


class WorkerLinks:
    """The links of one kind, by local rank. All calls belong to one event loop."""

    def __init__(self, variable: str, on_gone: Callable[[int], None] = lambda _: None) -> None:
        """A worker finds its socket by `variable`. `on_gone` gets the local rank of a worker that has closed it."""
        self._variable, self._on_gone = variable, on_gone
        self._links: dict[int, ProcessSocket] = {}
        self._theirs: list[socket.socket] = []

    def connect(
        self, local_rank: int, env: dict[str, str], on_body: Callable[[Body], None], *, after: int = 0
    ) -> tuple[int, ...]:
        """Make a socket for a new worker, and add its variable to `env`. Return the descriptor to pass, which stays
        open until `connected`. `after`: how many descriptors come first. Raises OSError."""
        ours, theirs = socket.socketpair()
        self._theirs.append(theirs)
        env[self._variable] = f"{PLACE + after}:{os.fstat(theirs.fileno()).st_ino}"
        self.adopt(local_rank, ours, on_body)
        return (theirs.fileno(),)

    def adopt(self, local_rank: int, sock: socket.socket, on_body: Callable[[Body], None]) -> None:
        """Add a socket that is already connected to a worker."""

        def on_gone() -> None:
            if self._links.get(local_rank) is link:  # the rank may have a new worker by now
                del self._links[local_rank]
                self._on_gone(local_rank)

        link = self._links[local_rank] = ProcessSocket(sock, on_body, on_gone)

    def connected(self) -> None:
        """Close the workers' ends, after the start or its failure."""
        while self._theirs:
            self._theirs.pop().close()

    def post(self, local_rank: int, body: Body) -> None:
        """Send a message, unless the worker is gone."""
        if (link := self._links.get(local_rank)) is not None:
            link.post(body)

    def finish(self, local_rank: int) -> None:
        """Process the last messages of a worker, and close its socket."""
        if (link := self._links.pop(local_rank, None)) is not None:
            link.finish()

    def drop(self, local_ranks: Collection[int]) -> None:
        """Close the sockets to these workers. No callback follows."""
        for local_rank in sorted(self._links.keys() & set(local_ranks)):
            self._links.pop(local_rank).close()

    def close(self) -> None:
        self.connected()
        self.drop(self._links)
