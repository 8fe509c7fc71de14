"""Replies to HTTP probes while the launcher's event loop turns (TORCHELASTIC_HEALTH_CHECK_PORT)."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable

from rendezvousd.common import aio

REPLY = b"HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\nContent-Length: 3\r\nConnection: close\r\n\r\nok\n"
REQUEST_S = 5.0


async def serve_health_check(port: int, failed: Callable[[str], None]) -> None:
    """Serve on all addresses of this host until cancelled. `failed` is called with the reason if this is impossible."""
    try:
        server = await asyncio.start_server(_reply, port=port)
    except OSError as error:
        failed(error.strerror or str(error))
        return
    try:
        await asyncio.Event().wait()
    finally:
        server.close()


async def _reply(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.suppress(OSError, TimeoutError, asyncio.IncompleteReadError, asyncio.LimitOverrunError):
        async with aio.timeout(REQUEST_S):
            await reader.readuntil(b"\r\n\r\n")
        writer.write(REPLY)
    writer.close()
