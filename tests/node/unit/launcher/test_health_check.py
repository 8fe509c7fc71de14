"""TORCHELASTIC_HEALTH_CHECK_PORT in use by another program."""

from __future__ import annotations

import asyncio
import socket

from rdzv.node.launcher.health_check import serve_health_check


def test_a_port_in_use_is_reported_and_harmless() -> None:
    reasons: list[str] = []
    with socket.socket() as other:
        other.bind(("", 0))
        other.listen()
        asyncio.run(serve_health_check(other.getsockname()[1], reasons.append, lambda: True))
    assert len(reasons) == 1
    assert "in use" in reasons[0]
