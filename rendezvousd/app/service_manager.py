"""Notify the service manager that started the daemon, such as systemd with Type=notify. See sd_notify(3)."""

from __future__ import annotations

import contextlib
import os
import socket
from collections.abc import Mapping

READY = b"READY=1"
STOPPING = b"STOPPING=1"


def notify(state: bytes, environ: Mapping[str, str] | None = None) -> None:
    """Send a state, if a service manager waits for it."""
    environ = os.environ if environ is None else environ
    address = environ.get("NOTIFY_SOCKET", "")
    if address:
        with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
            manager.sendto(state, f"\0{address[1:]}" if address[0] == "@" else address)
