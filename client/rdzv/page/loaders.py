"""Give the processes of a DataLoader that are not forked what a forked one inherits from its worker."""

from __future__ import annotations

import functools
import multiprocessing
import signal
from collections.abc import Callable
from typing import Any

from rdzv.compat import library_private, loaded_torch, patching
from rdzv.page import evidence, sigterm

_fork_server = functools.cache(library_private.new_fork_server)


def start_process(stock: Callable[[Any], None], process: Any) -> None:
    """Stands for `start` of all processes of multiprocessing; see rdzv.bare.hooks."""
    is_loader = loaded_torch.is_loader_process(process)
    if not is_loader or (library_private.start_method_of(process) or multiprocessing.get_start_method()) == "fork":
        stock(process)
        return
    from multiprocessing import forkserver, resource_tracker

    resource_tracker.ensure_running()  # its start would unblock the signal
    loaded_torch.around_loader_loop(process, _run)
    # All threads of a new Python inherit this mask. So does a fork server, which must not serve the script's processes.
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
    try:
        with patching.replace(forkserver, "connect_to_new_process", _fork_server().connect_to_new_process):
            stock(process)
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _run(loop: Callable[..., None], *args: Any, **named: Any) -> None:
    sigterm.protect_loader(multiprocessing.parent_process())
    loaded_torch.around_loader_signals(evidence.prepare_loader)
    loop(*args, **named)
