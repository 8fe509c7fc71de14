"""Give the launcher the collectives of torch's Flight Recorder, through a Unix socket.

Each connection gets one line of JSON for each recorder, and then an empty line. A worker that waits in a collective has
released the GIL, so it replies.

torch's own server would need no GIL. But it starts a thread for each CPU of the host, and aborts the process if one is
refused. A container does not always show its limit on tasks.
"""

from __future__ import annotations

import _thread
import contextlib
import os
import socket
import sys

from rdzv.compat import loaded_torch, native
from rdzv.page.layout import SOCKET
from rdzv.page.mine import Page

SEND_S = 30.0


def serve(page: Page) -> None:
    """Start one thread, if the process has loaded torch.distributed and no other process of its worker serves."""
    path = page.path + SOCKET
    if "torch.distributed" not in sys.modules or os.path.exists(path):
        return
    # At a limit on tasks or descriptors, the job goes without.
    with contextlib.suppress(OSError, RuntimeError), socket.socket(socket.AF_UNIX) as listener:
        listener.bind(path)
        listener.listen()
        # Unlike a thread of `threading`, the script does not see this one.
        _thread.start_new_thread(_run, (listener.dup(),))


def _run(listener: socket.socket) -> None:
    listener.setblocking(True)  # the script may have set a default timeout
    with contextlib.suppress(OSError), listener:
        while True:
            connection, _ = listener.accept()
            with contextlib.suppress(OSError), connection:
                connection.settimeout(SEND_S)
                native.relax_stream_capture()  # a dump queries the events of collectives
                lines = b"".join(trace + b"\n" for trace in loaded_torch.flight_records())
                connection.sendall(lines + b"\n", socket.MSG_NOSIGNAL)
