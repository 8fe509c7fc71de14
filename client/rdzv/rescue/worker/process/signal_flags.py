"""The flags that a script's handler of SIGTERM sets. A job that resumed with one of them set would stop at once."""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable, Iterator
from functools import partial, wraps
from typing import Any, NamedTuple

from rdzv.compat import bytecode, signals
from rdzv.compat.swallowed import suppress
from rdzv.page import sigterm


class Flag(NamedTuple):
    name: str
    read: Callable[[], object]
    clear: Callable[[], object]
    set: Callable[[], object] | None = None  # of an event, which no capture has


class Handler:
    """Wraps the script's handler until `close`, to see which flags a signal sets. Other code may set them too."""

    def __init__(self) -> None:
        self.flags = find()
        self._signalled: set[str] = set()  # the names of flags
        self._own = signals.handler_of(signal.SIGTERM)
        self._wrapper: object = None
        if self.flags and callable(self._own):
            self._wrapper = wraps(self._own)(partial(self._handle, self._own))
            with suppress(ValueError):  # only the main thread can set a handler
                signal.signal(signal.SIGTERM, self._wrapper)

    def set_flags(self) -> list[str]:
        """Return the names of those that a signal has set. All count if the script has set its handler again."""
        is_seen = bool(self.flags) and signals.handler_of(signal.SIGTERM) is self._wrapper
        return [flag.name for flag in self.flags if flag.read() and (flag.name in self._signalled or not is_seen)]

    def close(self) -> None:
        if self.flags and signals.handler_of(signal.SIGTERM) is self._wrapper:
            with suppress(ValueError):
                signal.signal(signal.SIGTERM, self._own)  # type: ignore[arg-type]
        self.flags = []

    def _handle(self, own: Callable[..., object], *args: object) -> None:
        unset = [flag for flag in self.flags if not flag.read()]
        try:
            own(*args)
        finally:
            self._signalled.update(flag.name for flag in unset if flag.read())


def find() -> list[Flag]:
    """Return those that are not set now: variables, attributes or items that are False, events, and empty lists."""
    handler = signals.handler_of(signal.SIGTERM) if sigterm.has_handler() else None
    function = getattr(handler, "__func__", handler)
    if (code := bytecode.code_of(function)) is None:
        return []
    module, cells = bytecode.scopes_of(function)
    flags = [_item(module, name) for name in bytecode.arguments_of(code, "STORE_GLOBAL") if module.get(name) is False]
    assigned = bytecode.arguments_of(code, "STORE_DEREF") & cells.keys()
    in_cells = (_attribute(cells[name], "cell_contents")._replace(name=name) for name in assigned)
    flags += [flag for flag in in_cells if flag.read() is False]
    used = {name: module.get(name) for name in bytecode.globals_in(code)}
    used |= {name: cell.cell_contents for name, cell in cells.items()}
    used["self"] = getattr(handler, "__self__", None)
    return flags + [flag for name, value in used.items() for flag in _flags_in(name, value, code)]


def _flags_in(name: str, value: Any, code: Any) -> Iterator[Flag]:
    names = bytecode.names_in(code)
    if isinstance(value, threading.Event) and "set" in names and not value.is_set():
        yield Flag(name, value.is_set, value.clear, value.set)
    elif type(value) is list and not value and names - {name} == {"append"}:
        yield Flag(name, value.copy, value.clear)
    elif type(value) is dict and (bytecode.arguments_of(code, "STORE_SUBSCR") or "update" in names):
        yield from (_item(value, key) for key in bytecode.texts_in(code) if value.get(key) is False)
    elif value is not None:
        assigned = {*bytecode.attributes_assigned_in(code), *(bytecode.texts_in(code) if "setattr" in names else ())}
        members = {**vars(type(value)), **getattr(value, "__dict__", {})}
        yield from (_attribute(value, key) for key in assigned if members.get(key) is False)


def _item(owner: dict[str, Any], key: str) -> Flag:
    return Flag(key, partial(owner.get, key), partial(owner.update, {key: False}))


def _attribute(owner: object, name: str) -> Flag:
    return Flag(name, partial(getattr, owner, name, False), partial(setattr, owner, name, False))
