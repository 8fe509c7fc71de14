"""Check whether a bootstrap store can be reached."""

from __future__ import annotations

import asyncio
import contextlib
import socket

from rdzv.net.endpoints import Endpoint
from rdzv.net.run_blocking import run_blocking
from rendezvousd.common.addresses import is_ours

REACH_S = 5.0  # to reach the round's bootstrap store; it listens before its address is sent
REACH_ONCE_S = 2.0
REACH_AGAIN_S = 0.2


async def reach(where: Endpoint, own_port: int, within_s: float | None = None) -> str:
    """Return an empty text once the endpoint accepts a connection, or after `within_s` (REACH_S) the error.

    `own_port`: this node's own store had it until now. No other node of this host can have it too. So if the endpoint
    has this port and an address of this host, it is on another host with the same address, and workers would connect to
    this node's own store.
    """
    if where.port == own_port:
        with contextlib.suppress(TimeoutError):
            if await run_blocking(lambda: is_ours(where.host), within_s=REACH_ONCE_S):
                return f"this host has the address {where.host} too"
    loop = asyncio.get_running_loop()
    until = loop.time() + (within_s or REACH_S)
    while True:
        try:
            await run_blocking(lambda: _connect(where), within_s=REACH_ONCE_S)
        except OSError as error:  # TimeoutError is one
            why = error.strerror or "no answer"
        else:
            return ""
        if loop.time() >= until:
            return why
        await asyncio.sleep(REACH_AGAIN_S)


def _connect(where: Endpoint) -> None:
    socket.create_connection((where.host, where.port), timeout=REACH_ONCE_S).close()
