"""Survive the SIGTERM that announces a drain.

Slurm and systemd may send it to every process of a node. It is meant for the launcher, but would end the workers and
their data loaders before they have saved anything. Ignoring the signal would not do: all child processes would inherit
that, and the launcher could not stop a worker. Nothing here has an effect unless the launcher has an option for drains,
or `--rescue`.
"""

from __future__ import annotations

import _thread  # `threading` may forget a thread that is started during a fork
import contextlib
import os
import signal
import time
from collections.abc import Callable
from types import FrameType
from typing import Any

from rdzv.compat import loaded_torch, signals
from rdzv.page import mine
from rdzv.page.layout import PATH, Sigterm, Word

ANSWER_S = 3.0  # without an answer of the launcher, the signal was meant for this worker alone
NAP_S = 0.005
LOOK_S = 0.1
EARLY_S = 60.0  # in which a script usually sets its handlers
IDLE_S = 2  # between later looks at them. The launcher wakes the thread for a signal
_LIGHTNING = ("lightning.", "pytorch_lightning.")


def protect_worker(page: mine.Page) -> None:
    """Let the launcher decide about a SIGTERM, if the script has no handler."""
    if not page.words[Word.SIGTERM]:
        return
    if signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
        with contextlib.suppress(ValueError):  # only the main thread can set a handler
            signal.signal(signal.SIGTERM, _ask_launcher)
            signal.siginterrupt(signal.SIGTERM, False)  # libraries may not repeat an interrupted system call
    from rdzv.compat.native import wait_for_change  # ctypes would slow `import rdzv` down

    _thread.start_new_thread(_follow, (page, wait_for_change))


def has_handler() -> bool:
    """Return whether a SIGTERM would run code of the script."""
    handler = signals.handler_of(signal.SIGTERM)
    return handler is not _ask_launcher and getattr(handler, "rdzv_has_own", callable(handler))


def has_own_handler() -> bool:
    """Return the same, but without the handlers that Lightning sets in each training."""
    parts = getattr(signals.handler_of(signal.SIGTERM), "signal_handlers", None)
    if not isinstance(parts, list):
        return has_handler()
    handlers = (part for part in parts if callable(part) and part is not _ask_launcher)
    return any(not str(getattr(part, "__module__", "")).startswith(_LIGHTNING) for part in handlers)


def await_signal(page: mine.Page) -> bool:
    """Let the launcher stop this worker as torchrun would. Return False if it does not know this request."""
    page.words[Word.WANTS_SIGTERM], until = 1, time.monotonic() + ANSWER_S
    while page.words[Word.SIGTERM] != Sigterm.END and time.monotonic() < until:
        time.sleep(NAP_S)
    time.sleep(2 * LOOK_S)  # the signal follows that word
    return page.words[Word.SIGTERM] == Sigterm.END


def defer_handler(stock: Callable[[Any], None], connector: Any) -> None:
    """Stands for `register_signal_handlers` of Lightning, whose handler would end the worker before the agreed step."""
    has_own = has_handler()  # Lightning's handler calls it
    stock(connector)
    page, handler, pid = mine.page(), signal.getsignal(signal.SIGTERM), os.getpid()
    if page is None or not page.words[Word.SIGTERM] or not callable(handler):
        return

    def deferred(number: int, frame: FrameType | None) -> None:
        if os.getpid() == pid and _must_go_on(page):
            _thread.start_new_thread(_repeat_at_end, (page,))
        else:
            handler(number, frame)

    vars(deferred)["rdzv_has_own"] = has_own
    with contextlib.suppress(ValueError):  # only the main thread can set a handler
        signal.signal(signal.SIGTERM, deferred)


def after_fork() -> None:
    """Give a forked child the default action. A worker of torch's DataLoader obeys only the SIGTERM of its parent."""
    if _is_protected():
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
    if (
        os.environ.get(PATH)
        and loaded_torch.is_forked_by_loader()
        and (page := mine.open_page()) is not None
        and page.words[Word.SIGTERM]
    ):
        protect_loader(None)


def protect_loader(worker: Any) -> None:
    """Let this process of a DataLoader end only at the SIGTERM of its parent, or of the `worker` that has started it
    through multiprocessing. After the death of that worker, any SIGTERM ends it."""
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})  # torch would replace a handler
    _thread.start_new_thread(_obey_parent, (worker,))


def _is_protected() -> bool:
    return signal.getsignal(signal.SIGTERM) is _ask_launcher


def _ask_launcher(number: int, _: FrameType | None) -> None:
    if not _is_protected():
        return  # the script's handler calls the one before it
    if not _must_go_on(mine.page()):
        signal.signal(number, signal.SIG_DFL)
        os.kill(os.getpid(), number)


def _must_go_on(page: mine.Page | None) -> bool:
    """Return whether the launcher has received the signal too, and drains this worker."""
    until = time.monotonic() + ANSWER_S
    while page is not None and page.words[Word.SIGTERM] == Sigterm.ASK and time.monotonic() < until:
        time.sleep(NAP_S)
    return page is not None and page.words[Word.SIGTERM] == Sigterm.GO_ON


def _repeat_at_end(page: mine.Page) -> None:
    """The launcher sends no SIGTERM to a worker that has had one."""
    while page.words[Word.SIGTERM] != Sigterm.END:
        time.sleep(LOOK_S)
    os.kill(os.getpid(), signal.SIGTERM)


def _follow(page: mine.Page, wait_for_change: Callable[..., bool]) -> None:
    """End this worker when its launcher stops it. Python runs no handler while the main thread is in a collective."""
    idle_from = time.monotonic() + EARLY_S
    while (answer := page.words[Word.SIGTERM]) != Sigterm.END:
        is_deferred = hasattr(signals.handler_of(signal.SIGTERM), "rdzv_has_own")
        page.words[Word.HAS_HANDLER] = has_handler() and not is_deferred
        is_idle = answer == Sigterm.ASK and time.monotonic() >= idle_from
        if not (is_idle and wait_for_change(page.words, Word.SIGTERM, answer, IDLE_S)):
            time.sleep(LOOK_S)
    if _is_protected():
        os.kill(os.getpid(), signal.SIGKILL)


def _obey_parent(worker: Any) -> None:
    while (sender := signal.sigwaitinfo({signal.SIGTERM}).si_pid) != os.getppid():
        if worker is not None and (sender == worker.pid or not worker.is_alive()):
            break
    os._exit(0)  # as torch's handler does
