"""Print the launcher's own lines of `--log-level=debug`."""

from __future__ import annotations

import asyncio
import threading
from collections import Counter

from rdzv.node.output.console import Console

REMEMBERED_MAX = 1000


class DebugLines:
    """A poll may ignore the same error each second. So an error is printed the 1st, 2nd, 4th, 8th time, and so on."""

    def __init__(self, console: Console) -> None:
        self._console = console
        self._loop = asyncio.get_running_loop()
        self._thread = threading.current_thread()
        self._errors: Counter[str] = Counter()

    def write(self, text: str) -> None:
        """Print a line. Any thread may call this."""
        if threading.current_thread() is not self._thread:
            self._loop.call_soon_threadsafe(self.write, text)
            return
        if not text.startswith("ignored at"):
            self._console.debug(text)
            return
        if len(self._errors) >= REMEMBERED_MAX:
            self._errors.clear()
        self._errors[text] += 1
        count = self._errors[text]
        if count.bit_count() == 1:
            self._console.debug(text if count == 1 else f"{text} ({count} times)")
