"""Make this worker able to say what it does while it hangs, for `rdzvrun --hang-timeout`.

The main thread may then be in a system call, or a C function may hold the GIL. So its stack needs no Python at that
moment: faulthandler writes it from a signal handler.
"""

from __future__ import annotations

import contextlib
import faulthandler
import os
import signal
from collections.abc import Callable
from typing import Any

from rdzv.compat import native
from rdzv.page import recorder
from rdzv.page.layout import STACK, Word
from rdzv.page.mine import Page

# No scheduler sends a real-time signal. The workers' SIGUSR1 and SIGUSR2 belong to their scripts.
STACK_SIGNAL = signal.SIGRTMIN + 9

_kept: list[Any] = []  # what must live as long as this process


def prepare(page: Page) -> None:
    """Prepare this process, if its launcher wants evidence and no other process of this worker is prepared."""
    if not page.words[Word.EVIDENCE] or page.words[Word.PID]:
        return
    page.words[Word.PID] = os.getpid()
    native.allow_tracing(page.words[Word.LAUNCHER])  # py-spy is a child of the launcher
    with contextlib.suppress(OSError, ValueError, RuntimeError):  # such as a full file system
        if signal.getsignal(STACK_SIGNAL) is signal.SIG_DFL:
            file = open(page.path + STACK, "w")  # noqa: SIM115  # the handler writes to it
            # The stacks of other threads are not safe to read here: this can kill a healthy process.
            faulthandler.register(STACK_SIGNAL, file, all_threads=False)
            _kept.append(file)
    recorder.serve(page)


def prepare_loader(set_handlers: Callable[[], None]) -> None:
    """Let a process of a DataLoader print its stack if it crashes. torch's own handlers would replace faulthandler."""
    faulthandler.disable()
    set_handlers()
    faulthandler.enable(2, all_threads=False)
