"""Replies to HTTP probes while the launcher's event loop turns (TORCHELASTIC_HEALTH_CHECK_PORT)."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable
from functools import partial

from rdzv.compat.swallowed import suppress
from rendezvousd.common import aio

REQUEST_S = 5.0
_READY = re.compile(rb"\w+ /ready/?[ ?]")


async def serve_health_check(port: int, failed: Callable[[str], None], is_ready: Callable[[], bool]) -> None:
    """Serve on all addresses of this host until cancelled. `failed` is called with the reason if this is impossible."""
    try:
        server = await asyncio.start_server(partial(_reply, is_ready), port=port)
    except OSError as error:
        failed(error.strerror or str(error))
        return
    try:
        await asyncio.Event().wait()
    finally:
        server.close()


async def _reply(is_ready: Callable[[], bool], reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with suppress(OSError, TimeoutError, asyncio.IncompleteReadError, asyncio.LimitOverrunError):
        async with aio.timeout(REQUEST_S):
            request = await reader.readuntil(b"\r\n\r\n")
        is_bad = _READY.match(request) is not None and not is_ready()
        writer.write(_response("503 Service Unavailable", "bad host") if is_bad else _response("200 OK", "ok"))
    writer.close()


def _response(status: str, text: str) -> bytes:
    body = f"{text}\n".encode()
    head = f"HTTP/1.1 {status}\r\nContent-Type: text/plain\r\nContent-Length: {len(body)}\r\nConnection: close\r\n\r\n"
    return head.encode() + body
