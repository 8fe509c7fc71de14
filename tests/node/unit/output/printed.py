"""Read what a console prints."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable

from rdzv.node.output.console import Console
from rdzv.node.output.terminal import Terminal
from rdzv.node.output.writer import StreamWriter


def read(story: Callable[[Console], None], terminal: Callable[[], Terminal] | None = None) -> list[str]:
    """Return the lines that these messages print."""
    ours, theirs = os.pipe()
    chunks: list[bytes] = []

    def drain() -> None:
        while chunk := os.read(ours, 65536):
            chunks.append(chunk)

    reader = threading.Thread(target=drain)
    reader.start()
    console = Console("node", StreamWriter(theirs, "node"), terminal=terminal)
    story(console)
    console.close()
    os.close(theirs)
    reader.join()
    os.close(ours)
    return b"".join(chunks).decode().splitlines()
