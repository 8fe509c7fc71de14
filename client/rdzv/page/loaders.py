"""Give the processes of a DataLoader that are not forked what a forked one inherits from its worker."""

from __future__ import annotations

import functools
import multiprocessing
import signal
import sys
from collections.abc import Callable
from typing import Any

from rdzv.page import evidence, sigterm


def start_process(stock: Callable[[Any], None], process: Any) -> None:
    """Stands for `start` of all processes of multiprocessing; see rdzv.bare.hooks."""
    is_loader = getattr(process._target, "__name__", "") == "_worker_loop"
    if not is_loader or (process._start_method or multiprocessing.get_start_method()) == "fork":
        stock(process)
        return
    from multiprocessing import forkserver, resource_tracker

    resource_tracker.ensure_running()  # its start would unblock the signal
    process._target = functools.partial(_run, process._target)
    # All threads of a new Python inherit this mask. So does a fork server, which must not serve the script's processes.
    shared, mask = forkserver.connect_to_new_process, signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
    forkserver.connect_to_new_process = _fork_server().connect_to_new_process
    try:
        stock(process)
    finally:
        forkserver.connect_to_new_process = shared
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


@functools.cache
def _fork_server() -> Any:
    module = sys.modules["multiprocessing.forkserver"]
    (server := module.ForkServer()).set_forkserver_preload(module._forkserver._preload_modules)
    return server


def _run(loop: Callable[..., None], *args: Any, **named: Any) -> None:
    sigterm.protect_loader(multiprocessing.parent_process())
    signals: Any = sys.modules["torch.utils.data._utils.signal_handling"]
    signals._set_worker_signal_handlers = functools.partial(
        evidence.prepare_loader, signals._set_worker_signal_handlers
    )
    loop(*args, **named)
