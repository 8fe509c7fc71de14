"""Record the effects of an import that a worker can repeat: output, warnings, logging, and entries in lists."""

from __future__ import annotations

import contextlib
import ctypes
import os
import sys
import warnings
from functools import partial

from .hooks import IMPORT_SYSTEM, callers, is_ours
from .memory_file import memory_file
from .recorder import Observer

TYPE_CHECKING = False  # as in typing, which costs milliseconds to import
if TYPE_CHECKING:
    import logging
    from collections.abc import Callable
    from typing import Any

    from .hooks import Hooks
    from .recorder import Recorder

_OURS = os.path.dirname(os.path.abspath(__file__)) + os.sep
# While the zygote imports, it sees all warnings. The filters of each script decide later.
_ALL_WARNINGS = ("always", None, Warning, None, 0)


class Output(Observer):
    """Holds back what imports write to descriptors 1 and 2, until `close`."""

    def __init__(self, recorder: Recorder, refuse: Callable[[str], None]) -> None:
        self._recorder, self._refuse = recorder, refuse
        self._flush = ctypes.CDLL(None).fflush
        self._plain = {fd: os.dup(fd) for fd in (1, 2)}
        self._files = {fd: memory_file("output") for fd in self._plain}
        for fd, file in self._files.items():
            os.dup2(file, fd)

    def pause(self) -> None:
        self._flush(None)
        for fd, file in self._files.items():
            if size := os.lseek(file, 0, os.SEEK_CUR):
                os.lseek(file, 0, os.SEEK_SET)
                if not self._recorder.add(partial(_write, fd, os.pread(file, size, 0))):
                    self._refuse("prints")

    def hold(self, prints: Callable[[], None]) -> bool:
        """Add an effect that may print, after the output so far. Return True, as a spy that replaces a call does."""
        self.pause()
        self._recorder.add(prints)
        return True

    def close(self) -> None:
        for fd, plain in self._plain.items():
            os.dup2(plain, fd)
            os.close(plain)
            os.close(self._files[fd])


def _write(fd: int, data: bytes) -> None:
    if stream := (sys.stdout if fd == 1 else sys.stderr):
        stream.write(data.decode(errors="replace"))


class Lists(Observer):
    """Records entries that imports add to the interpreter's lists, and holds back their warnings, until `close`."""

    def __init__(self, recorder: Recorder, hooks: Hooks, output: Output) -> None:
        self._recorder, self._output = recorder, output
        places = ((warnings, "filters"), (sys, "meta_path"), (sys, "path"), (sys, "path_hooks"))
        # The lists themselves, because `catch_warnings` puts a copy in the place of one for a while.
        self._lists: dict[tuple[Any, str], list[Any]] = {place: getattr(*place) for place in places}
        self._seen: dict[tuple[Any, str], list[Any]] = {}
        self._lists[warnings, "filters"].insert(0, _ALL_WARNINGS)
        hooks.spy(warnings, "_showwarnmsg_impl", self._hold_warning)

    def begin(self, name: str) -> None:
        if len(self._recorder.stack) == 1:
            self._seen = {place: list(items) for place, items in self._lists.items()}

    def pause(self) -> None:
        for place, items in self._lists.items():
            if items == (seen := self._seen[place]):
                continue
            self._seen[place] = list(items)
            # A warning filter that is set again moves to the front.
            first_old = next(index for index in range(len(items) + 1) if _continues(items[index:], seen))
            added = [(item, True) for item in reversed(items[:first_old])]
            added += [(item, False) for item in items[first_old:] if item not in seen]
            for item, is_first in added:
                self._recorder.add(
                    partial(_insert, *place, item, is_first), None if item in seen else partial(_remove, *place, item)
                )
            for item in (item for item in seen if item not in items):
                self._recorder.add(partial(_remove, *place, item), partial(_insert, *place, item, False))

    def _hold_warning(self, warning: warnings.WarningMessage) -> bool:
        frame: Any = sys._getframe()
        while frame is not None and frame.f_code.co_filename != warning.filename:
            frame = frame.f_back
        return self._output.hold(partial(_warn, warning, frame.f_globals if frame is not None else {}))

    def close(self) -> None:
        _remove(warnings, "filters", _ALL_WARNINGS)


def _continues(rest: list[Any], old: list[Any]) -> bool:
    """Return whether the rest of a list begins with an old item, and has its old items in their order."""
    return not rest or (rest[0] in old and [it for it in rest if it in old] == [it for it in old if it in rest])


def _insert(holder: Any, name: str, item: object, is_first: bool) -> None:
    if holder is warnings:
        _remove(holder, name, item)
    items = getattr(holder, name)
    items.insert(0 if is_first else len(items), item)


def _remove(holder: Any, name: str, item: object) -> None:
    with contextlib.suppress(ValueError):
        getattr(holder, name).remove(item)
    if holder is warnings:
        holder._filters_mutated()


def _warn(warning: warnings.WarningMessage, module: dict[str, Any]) -> None:
    file, line = warning.filename, warning.lineno
    if file.startswith(_OURS):  # it names the import statement
        frame: Any = sys._getframe()
        while is_ours(frame) or frame.f_code.co_filename.startswith(IMPORT_SYSTEM):
            frame = frame.f_back
        file, line, module = frame.f_code.co_filename, frame.f_lineno, frame.f_globals
    registry = module.setdefault("__warningregistry__", {})
    warnings.warn_explicit(warning.message, warning.category, file, line, module.get("__name__", file), registry)


class ArrowTypes(Observer):
    """Records the types that imports register with pyarrow. It refuses a name that it knows, so a worker could not
    import `datasets` again."""

    def __init__(self, recorder: Recorder, hooks: Hooks) -> None:
        self._recorder, self._hooks = recorder, hooks
        self.end("pyarrow")  # an earlier step may have imported it

    def end(self, name: str) -> None:
        if name == "pyarrow" and hasattr(sys.modules.get(name), "register_extension_type"):
            self._hooks.spy(sys.modules[name], "register_extension_type", self._add)

    def _add(self, ext_type: Any) -> None:
        library = sys.modules["pyarrow.lib"]

        def unregister() -> None:
            with contextlib.suppress(KeyError):  # an import may have replaced a type
                library.unregister_extension_type(ext_type.extension_name)

        def register() -> None:
            unregister()
            library.register_extension_type(ext_type)

        self._recorder.add(register, unregister)


def record_logging(recorder: Recorder, hooks: Hooks, output: Output) -> None:
    """Record what imports set on loggers, and hold back what they log."""
    import logging

    kind = logging.Logger
    add, remove = kind.addHandler, kind.removeHandler
    witness = logging.getLogger("rdzvrun")

    def on_assign(logger: logging.Logger, name: str, value: object) -> None:
        if name in ("level", "propagate", "disabled") and name in vars(logger):
            recorder.add(partial(_assign, logger, name, value), partial(_assign, logger, name, vars(logger)[name]))
        elif name == "disabled":
            recorder.add(partial(_enable, logger, witness))

    def on_add(logger: logging.Logger, handler: logging.Handler) -> None:
        if handler not in logger.handlers:
            recorder.add(partial(add, logger, handler), partial(remove, logger, handler))

    def on_remove(logger: logging.Logger, handler: logging.Handler) -> None:
        if handler in logger.handlers:
            recorder.add(partial(remove, logger, handler), partial(add, logger, handler))

    hooks.spy_method(kind, "__setattr__", on_assign)
    hooks.spy_method(kind, "addHandler", on_add)
    hooks.spy_method(kind, "removeHandler", on_remove)
    # Each call makes a record here. The levels of the script decide later.
    hooks.spy_method(kind, "isEnabledFor", lambda *_, **__: callers()[0] == "logging" or None)
    hooks.spy_method(kind, "handle", lambda logger, record: output.hold(partial(_log, logger, record)))


def _assign(logger: logging.Logger, name: str, value: object) -> None:
    if vars(logger)[name] != value:
        vars(logger)[name] = value
        if name == "level":
            logger.setLevel(logger.level)  # clears the caches


def _enable(logger: logging.Logger, witness: logging.Logger) -> None:
    """logging.config disables all existing loggers, as the witness shows. That of a hidden module did not exist."""
    if witness.disabled:
        logger.disabled = False


def _log(logger: logging.Logger, old: logging.LogRecord) -> None:
    if logger.isEnabledFor(old.levelno):
        new = logger.makeRecord(old.name, old.levelno, old.pathname, old.lineno, old.msg, (), old.exc_info)
        vars(new).update({**vars(old), **vars(new)}, args=old.args, funcName=old.funcName)
        logger.handle(new)
