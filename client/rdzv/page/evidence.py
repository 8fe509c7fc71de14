"""Make this worker able to say what it does while it hangs, for `rdzvrun --hang-timeout`.

The main thread may then be in a system call, or a C function may hold the GIL. So nothing here needs Python at that
moment: faulthandler writes the stack of the main thread from a signal handler, and torch's own server, a C++ thread,
returns the collectives that its Flight Recorder has recorded.
"""

from __future__ import annotations

import contextlib
import faulthandler
import os
import signal
import sys
import tempfile
from collections.abc import Callable, Iterator
from typing import Any

from rdzv.compat import heap, loaded_torch, native
from rdzv.page.layout import SOCKET, STACK, Word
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
    serve_recorder(page)


def prepare_loader(set_handlers: Callable[[], None]) -> None:
    """Let a process of a DataLoader print its stack if it crashes. torch's own handlers would replace faulthandler."""
    faulthandler.disable()
    set_handlers()
    faulthandler.enable(2, all_threads=False)


def serve_recorder(page: Page) -> None:
    """Start torch's server at a Unix socket, if the process has loaded torch.distributed and its worker has none."""
    path = page.path + SOCKET
    if "torch.distributed" not in sys.modules or os.path.exists(path):
        return
    with contextlib.suppress(OSError, AttributeError, RuntimeError, TypeError):  # another version of torch
        with _without_lines("WorkerServer.cpp", os.path.dirname(path)):
            server = loaded_torch.worker_server(path)
        # It ends with the process. A shutdown waits for its thread without a limit, and may have missed it.
        heap.keep_for_ever(server)


@contextlib.contextmanager
def _without_lines(text: str, folder: str) -> Iterator[None]:
    """Leave out lines with this text from what the process writes to stderr in this block. `folder` buffers them."""
    with tempfile.TemporaryFile(dir=folder) as file:
        saved = os.dup(2)
        os.dup2(file.fileno(), 2)
        try:
            yield
        finally:
            os.dup2(saved, 2)
            os.close(saved)
            file.seek(0)
            if rest := b"".join(line for line in file if text.encode() not in line):
                os.write(2, rest)
