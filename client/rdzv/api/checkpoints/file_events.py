"""Pass Python's audit events about files and other programs on to the guard and the observer, while they listen."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeAlias

from rdzv.compat import audit, loaded_torch

Listener: TypeAlias = Callable[[str, tuple[Any, ...]], None]

_EVENTS = frozenset(("open", "os.remove", "os.rename", "os.truncate", "shutil.rmtree", "subprocess.Popen", "os.system"))
_listeners: dict[Listener, None] = {}


def listen(listener: Listener) -> None:
    _listeners[listener] = None
    for function in (_audit, listener):
        loaded_torch.never_compile(function)
    audit.audit_with(_audit)


def drop(listener: Listener) -> None:
    _listeners.pop(listener, None)
    if not _listeners:
        audit.audit_with()


def _audit(name: str, args: tuple[Any, ...]) -> None:
    if name in _EVENTS:
        for listener in tuple(_listeners):
            listener(name, args)
