"""Share the one hook for Python's audit events about files and other programs among all that listen to them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeAlias

from rdzv.compat import audit, loaded_torch

Listener: TypeAlias = Callable[[str, tuple[Any, ...]], None]

CHANGES = frozenset(("open", "os.remove", "os.rename", "os.truncate", "shutil.rmtree"))  # `open` may only read
LISTINGS = frozenset(("os.listdir", "os.scandir"))
PROGRAMS = frozenset(("subprocess.Popen", "os.system"))
SAVE = "rdzv.save"  # with a path. observer.py raises it before torch or safetensors open that file outside of Python
_EVENTS = CHANGES | LISTINGS | PROGRAMS | {SAVE, "os.mkdir", "mmap.__new__"}
_listeners: dict[Listener, frozenset[str]] = {}


def listen(listener: Listener, events: frozenset[str]) -> None:
    """Call a function before each of these events, until `drop`. It may raise an exception to prevent the call.

    The newest listener comes first, so that an older one does not record a change that is then refused.
    """
    assert events <= _EVENTS
    _listeners[listener] = events
    for function in (_audit, listener):
        loaded_torch.never_compile(function)
    audit.audit_with(_audit)


def drop(listener: Listener) -> None:
    if _listeners.pop(listener, None) and not _listeners:
        audit.audit_with()


def _audit(name: str, args: tuple[Any, ...]) -> None:
    if name in _EVENTS:  # each `id()` comes here, so this frame must be small
        for listener, events in reversed(_listeners.copy().items()):
            if name in events:
                listener(name, args)
