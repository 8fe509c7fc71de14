"""One port for a hosted daemon and for the bootstrap store of the running round.

With torchrun's static rendezvous the store is at `--master-port`, and scripts name it: `tcp://HOST:PORT`. Here the
daemon has that port. The first byte of a connection shows which of the two a client wants. gRPC cannot adopt an open
connection, so it listens on another port of the loopback interface, and both kinds are forwarded.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import socket
from collections.abc import AsyncIterator, Callable, Sequence
from urllib.parse import unquote

from rendezvousd.common import aio

log = logging.getLogger("rendezvousd.rpc.shared_port")

LOOPBACK = "127.0.0.1"
FILES = 3  # descriptors of this process for each connection to gRPC
BEGIN_S = 10.0  # for the first byte, and for the connection to its server
BACKLOG = 4096
CHUNK_BYTES = 1 << 16
STOCK_TORCHRUN = (
    "a client expects torch's TCPStore at this port; if it is torchrun, run rdzvrun in its place, "
    "or give it --rdzv-backend=rendezvousd"
)
_VALIDATE = b"\0"  # the first request of a TCPStore client; HTTP/2 begins with "P"

# The clients behind the peers that gRPC sees. An entry stays until its port is used again: a call may be served after
# its connection has ended, and must not count as local then.
_peers: dict[str, str] = {}


def real_peer(peer: str) -> str:
    """Return gRPC's name of a peer, as it would be without forwarding."""
    return _peers.get(peer, peer)


def listen(host: str, port: int) -> socket.socket:
    """Return a listening socket. Raises OSError."""
    family, _, _, _, where = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)[0]
    return socket.create_server(where, family=family, backlog=BACKLOG, dualstack_ipv6=host == "::")


@contextlib.asynccontextmanager
async def forwarding(
    listeners: Sequence[socket.socket], grpc_port: int, store: Callable[[], tuple[str, int] | None], connections: int
) -> AsyncIterator[None]:
    """Forward at most this many connections at a time, in this scope. `store` returns the address of the bootstrap
    store, or None while no round runs."""
    tasks: set[asyncio.Task[None]] = set()
    is_explained = False

    def find_store() -> tuple[str, int] | None:
        nonlocal is_explained
        if (found := store()) is None and not is_explained:  # after a round, a late worker may ask
            log.warning(STOCK_TORCHRUN)
        is_explained = True
        return found

    def accepted(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if len(tasks) >= connections:
            writer.close()
            return
        task = asyncio.create_task(_forward(reader, writer, grpc_port, find_store))
        tasks.add(task)
        task.add_done_callback(tasks.discard)

    servers = [await asyncio.start_server(accepted, sock=listener, backlog=BACKLOG) for listener in listeners]
    try:
        yield
    finally:
        for server in servers:
            server.close()
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def _forward(
    reader: asyncio.StreamReader,
    writer: asyncio.StreamWriter,
    grpc_port: int,
    store: Callable[[], tuple[str, int] | None],
) -> None:
    peer = writer.get_extra_info("peername")
    with contextlib.closing(writer), contextlib.suppress(OSError):
        async with aio.timeout(BEGIN_S):
            first = await reader.read(CHUNK_BYTES)
            is_grpc = not first.startswith(_VALIDATE)
            target = (LOOPBACK, grpc_port) if is_grpc else store()
            if not first or peer is None or target is None:
                return
            replies, requests = await asyncio.open_connection(*target)
        with contextlib.closing(requests):
            if is_grpc:
                _peers[_name(*requests.get_extra_info("sockname"))] = _name(*peer[:2])
            requests.write(first)
            await asyncio.gather(_copy(reader, requests), _copy(replies, writer))


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.closing(writer), contextlib.suppress(OSError):
        while (data := await reader.read(CHUNK_BYTES)) and not writer.is_closing():
            writer.write(data)
            await writer.drain()


def _name(host: str, port: int) -> str:
    host = host.removeprefix("::ffff:")
    return f"ipv6:[{host}]:{port}" if ":" in host else f"ipv4:{host}:{port}"


def peer_host(peer: str) -> str:
    """Return the address in gRPC's name of a peer, without the port. Empty: it has none."""
    family, _, rest = unquote(real_peer(peer)).partition(":")
    return rest.rpartition(":")[0].strip("[]") if family in ("ipv4", "ipv6") else ""


def peer_port(peer: str) -> int:
    """Return the port in gRPC's name of a peer."""
    return int(real_peer(peer).rpartition(":")[2])
