"""Transfer one shard over several connections, its *lanes*, because clouds limit the speed of each connection."""

from __future__ import annotations

import itertools
import socket
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait
from contextlib import ExitStack, closing, contextmanager, suppress

from rdzv.rescue.storage.mover import wire
from rdzv.rescue.storage.mover.node import Node
from rdzv.rescue.storage.mover.wire import Connection
from rdzv.state.errors import Refused
from rendezvousd.common.partners import Peer

COUNT_MAX = 8
CHUNKS_MIN = 8  # of a lane; fewer are not worth a handshake
WAIT_S = 1.0


@contextmanager
def opened(node: Node, peer: Peer, key: bytes, chunks: range) -> Iterator[list[Connection]]:
    """Yield the lanes for these chunks. There are none if the chunks are few, or the peer is busy."""
    wanted = min(len(chunks) // CHUNKS_MIN, COUNT_MAX)
    lanes: list[Connection] = []
    with ExitStack() as stack:
        with suppress(OSError, Refused):
            while wanted > 1 and len(lanes) < wanted:
                lane = stack.enter_context(closing(node.handshakes.connect(peer, key)))
                lane.ask(wire.Lane(), wire.Accepted)
                lanes.append(lane)
        yield lanes


def run(
    lanes: Sequence[Connection],
    chunks: range,
    transfer: Callable[[Connection, tuple[int, int]], None],
    while_waiting: Callable[[], None] = lambda: None,
) -> None:
    """Call `transfer` in one thread for each lane, with its first chunk and the one after its last.

    The first error ends all threads, and is raised after that.
    """
    bounds = [chunks.start + len(chunks) * number // len(lanes) for number in range(len(lanes) + 1)]
    with ThreadPoolExecutor(len(lanes)) as pool:
        try:
            parts = zip(lanes, itertools.pairwise(bounds), strict=True)
            running = {pool.submit(transfer, lane, part) for lane, part in parts}
            while running:
                while_waiting()
                ended, running = wait(running, WAIT_S, FIRST_EXCEPTION)
                for future in ended:
                    future.result()
        finally:
            for lane in lanes:
                with suppress(OSError):  # SSLSocket's own method would take TLS away from a thread that still sends
                    socket.socket.shutdown(lane.socket, socket.SHUT_RDWR)
