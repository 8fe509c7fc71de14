"""What a script has set up before one of its imports. The zygote sets up the same before it imports that module."""

from __future__ import annotations

import os
import sys

from .environment import raw_environment

TYPE_CHECKING = False  # as in typing, which costs milliseconds to import
if TYPE_CHECKING:
    from collections.abc import Mapping
    from typing import Any, TypedDict

    class Surroundings(TypedDict, total=False):
        """Absent: as in the zygote."""

        env: dict[str, str | None]  # the variables that differ from the zygote's; None: deleted
        path: list[str]
        cwd: str
        has_log_handlers: bool  # the root logger has
        terminals: list[int]  # which of the descriptors 0 to 2 are


def has_log_handlers() -> bool:
    root = getattr(sys.modules.get("logging"), "root", None)
    return root is not None and bool(root.handlers)


def working_directory() -> str:
    """Return the working directory; empty: it was removed."""
    try:
        return os.getcwd()
    except OSError:
        return ""


class SurroundingsReader:
    """Reads the surroundings in a worker. `base`: the environment of the zygote."""

    def __init__(self, base: Mapping[bytes, bytes]) -> None:
        self._base = base
        self._last: tuple[Any, ...] = ()

    def read_if_changed(self) -> Surroundings | None:
        env, cwd, has_handlers = raw_environment(), working_directory(), has_log_handlers()
        if self._last == (env, sys.path, cwd, has_handlers):
            return None
        env = dict(env)
        self._last = (env, list(sys.path), cwd, has_handlers)
        names = sorted({name for name, _ in env.items() ^ self._base.items()})
        return {
            "env": {os.fsdecode(name): os.fsdecode(env[name]) if name in env else None for name in names},
            "path": [entry for entry in sys.path if type(entry) is str],
            "cwd": cwd,
            "has_log_handlers": has_handlers,
            "terminals": [fd for fd in range(3) if os.isatty(fd)],
        }


class Stage:
    """Sets up surroundings in the zygote, until `close`. `base`: the environment that they refer to."""

    def __init__(self, base: Mapping[str, str]) -> None:
        import logging

        self._base = base
        self._path, self._cwd = list(sys.path), os.getcwd()
        self._root, self._handler = logging.root, logging.NullHandler()
        self._own_terminals = [fd for fd in range(3) if os.isatty(fd)]
        self._shown: Surroundings = {}
        self.terminals = self._own_terminals

    @property
    def has_log_handlers(self) -> bool:
        return self._handler in self._root.handlers

    def set_up(self, it: Surroundings) -> None:
        """Raises OSError if the directory is gone."""
        if it == self._shown:
            return
        wanted = it.get("env", {})
        for name in {*self._shown.get("env", ()), *wanted}:
            if (value := wanted.get(name, self._base.get(name))) is None:
                os.environ.pop(name, None)
            else:
                os.environ[name] = value
        if "path" in it or "path" in self._shown:
            sys.path[:] = it.get("path", self._path)
        others = [handler for handler in self._root.handlers if handler is not self._handler]
        self._root.handlers[:] = others or ([self._handler] if it.get("has_log_handlers") else [])
        self.terminals = it.get("terminals", self._own_terminals)
        self._shown = it
        os.chdir(it.get("cwd", self._cwd))

    def close(self) -> None:
        self.set_up({})
        os.chdir(self._cwd)
