"""Observe what a script does with files. It needs no torch.

Python's audit events show all calls, and the launcher's observer adds the writes of torch and safetensors. Other
processes and other native libraries are not seen.
"""

from __future__ import annotations

import enum
import mmap
import os
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from rdzv.api.checkpoints import file_events as audited
from rdzv.compat.swallowed import suppress


class Event(enum.Enum):
    READS = enum.auto()
    OVERWRITES = enum.auto()
    REMOVES = enum.auto()  # a file or a whole folder, also by a rename
    MAKES_FOLDER = enum.auto()
    WRITES = enum.auto()  # Python opens the file for that. This follows OVERWRITES if it empties the file
    APPENDS = enum.auto()
    LISTS = enum.auto()  # a folder
    MAPS = enum.auto()  # into memory that can be written


Listener = Callable[[Event, str], None]  # gets the path as the script has given it, before the call runs

_AUDITED = audited.CHANGES | audited.LISTINGS | {audited.SAVE, "os.mkdir", "mmap.__new__"}
_listeners: list[Listener] = []  # at most one
_guards: list[Listener] = []  # these get all events too, also during the steps
_muted: set[int] = set()  # threads


def listen(listener: Listener) -> None:
    """Give all events to this function, in the place of an earlier one."""
    _listeners[:] = [listener]
    audited.listen(_translate, _AUDITED)


def stop() -> None:
    if _listeners:
        _listeners.clear()
        _rest_if_unused()


def add_guard(guard: Listener) -> None:
    """Give all events to this function until `remove_guard`, beside any listener."""
    if guard not in _guards:
        _guards.append(guard)
    audited.listen(_translate, _AUDITED)


def remove_guard(guard: Listener) -> None:
    if guard in _guards:
        _guards.remove(guard)
        _rest_if_unused()


@contextmanager
def unreported() -> Iterator[None]:
    """Report no event of this thread."""
    threads = {threading.get_ident()} - _muted
    _muted.update(threads)
    try:
        yield
    finally:
        _muted.difference_update(threads)


def _forget() -> None:
    _guards.clear()
    _muted.clear()
    _rest_if_unused()


os.register_at_fork(after_in_child=_forget)


def _rest_if_unused() -> None:
    if not (_listeners or _guards):
        audited.drop(_translate)


def real_path(path: str, *, follows_link: bool) -> str:
    """Return the one name of a file. A write follows a link at the end of the path, and a removal does not."""
    folder, name = os.path.split(path.rstrip("/"))
    if follows_link or name in ("", ".", ".."):
        return os.path.realpath(path)
    return os.path.join(os.path.realpath(folder), name)


def _translate(name: str, args: tuple[Any, ...]) -> None:
    if name == "open":
        path, _, flags = args
        if flags & os.O_TRUNC:
            _report(Event.OVERWRITES, path)
        elif not flags & (os.O_WRONLY | os.O_APPEND):
            _report(Event.READS, path)
        if flags & (os.O_WRONLY | os.O_RDWR):
            _report(Event.APPENDS if flags & os.O_APPEND else Event.WRITES, path)
    elif name == "mmap.__new__":
        if args[0] >= 0 and args[2] in (mmap.ACCESS_DEFAULT, mmap.ACCESS_WRITE):
            _report(Event.MAPS, f"/proc/self/fd/{args[0]}")
    elif name in audited.LISTINGS:
        _report(Event.LISTS, "." if args[0] is None else args[0])
    elif name in ("os.truncate", audited.SAVE):
        _report(Event.OVERWRITES, args[0])
    elif name == "os.rename":
        source, target, source_folder, target_folder = args
        _report(Event.READS, source, source_folder)  # its content goes on under another name
        _report(Event.REMOVES, source, source_folder)
        _report(Event.OVERWRITES, target, target_folder)
    else:
        folder = args[-1] if args[1:] else None
        _report(Event.MAKES_FOLDER if name == "os.mkdir" else Event.REMOVES, args[0], folder)


def _report(event: Event, path: object, folder: int | None = None) -> None:
    """`folder`: the descriptor to which the path is relative. Such a call is a part of `shutil.rmtree`."""
    is_path = isinstance(path, str | bytes | os.PathLike) and folder in (None, -1)
    if not is_path or threading.get_ident() in _muted or threading.current_thread().name.startswith("rdzv-"):
        return
    with unreported():
        for listener in (*_guards, *_listeners):
            with suppress(OSError, ValueError):  # the script's own call reports a bad path
                listener(event, os.fsdecode(path))  # type: ignore[arg-type]
