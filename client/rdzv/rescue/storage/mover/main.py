"""The process of a mover. rdzv.rescue.node.mover_process starts it."""

from __future__ import annotations

import json
import logging
import os
import signal
import socket
import threading
import time
from contextlib import suppress
from pathlib import Path

from rdzv.bare import signal_state
from rdzv.rescue.storage.mover import door
from rdzv.rescue.storage.mover.node import Node
from rdzv.rescue.storage.mover.service import Service
from rdzv.rescue.storage.mover.settings import DOOR_FD, READY, VARIABLE, Settings
from rendezvousd.common import memory

DISK_POLL_S = 0.5


def main() -> None:
    for number in signal_state.IGNORED:  # a scheduler may signal all processes, and the hand-over comes after that
        signal.signal(number, signal.SIG_IGN)
    if not memory.is_killed_as_group():
        with suppress(OSError):  # if memory runs out too quickly for the watch, the copies still go first
            Path("/proc/self/oom_score_adj").write_text("1000")
    settings = Settings(**json.loads(os.environ[VARIABLE]))
    logging.basicConfig(format="%(message)s")
    if settings.is_verbose:  # not for other libraries, which would log credentials
        logging.getLogger("rdzv.mover").setLevel(logging.DEBUG)
    service = Service(settings)
    threading.Thread(target=_watch_memory, args=(service.node,), daemon=True).start()
    threading.Thread(target=_watch_disk, args=(service.node,), daemon=True).start()
    os.write(2, f"{READY}\n".encode())
    door.serve(socket.socket(fileno=DOOR_FD), service.execute, service.node.take_errands)
    os._exit(0)  # a call may hang in a file system


def _watch_memory(node: Node) -> None:
    while True:
        time.sleep(node.copies.watch_memory(node.seat.workers))


def _watch_disk(node: Node) -> None:
    while True:
        time.sleep(DISK_POLL_S)
        node.copies.watch_disk()
