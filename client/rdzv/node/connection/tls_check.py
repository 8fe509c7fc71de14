"""Look for a problem with TLS without blocking the event loop."""

from __future__ import annotations

from rdzv.compat.swallowed import suppress
from rdzv.net.credentials import finds_encryption
from rdzv.net.endpoints import Endpoint
from rdzv.net.run_blocking import run_blocking

TLS_S = 2.0


async def find_tls_problem(endpoint: Endpoint) -> str:
    """Return why TLS prevents a connection; empty: it does not, or the next one will use it."""
    from rdzv.net.tls_problem import tls_problem  # most nodes connect at once

    with suppress(TimeoutError):
        return await run_blocking(lambda: "" if finds_encryption(endpoint) else tls_problem(endpoint), within_s=TLS_S)
    return ""
