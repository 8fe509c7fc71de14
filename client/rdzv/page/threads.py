"""Leave our threads out of the lists of `threading`. A script may wait until all threads in them have ended."""

from __future__ import annotations

import functools
import threading

from rdzv.compat import patching

PREFIX = "rdzv-"  # of the name of each thread that we start in a worker


@functools.cache
def hide() -> None:
    stock = threading.enumerate

    @functools.wraps(stock)
    def listed() -> list[threading.Thread]:
        return [it for it in stock() if not it.name.startswith(PREFIX)]

    patching.replace(threading, "enumerate", listed)
    patching.replace(threading, "active_count", functools.wraps(threading.active_count)(lambda: len(listed())))
