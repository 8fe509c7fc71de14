"""Record which environment variables modules read and change during their import.

The zygote imports modules long before a script does. If the script changes one of these variables first, the preloaded
module differs from the one that the script would have imported.
"""

from __future__ import annotations

import os

from .hooks import callers, lineage, package_of
from .journal import ONLY_ONCE

TYPE_CHECKING = False  # as in typing, which costs milliseconds to import
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator
    from typing import Any

    from .hooks import Hooks

# Modules and packages that go through all variables only to start a program, or to find those with their own prefix.
_SCANNERS = ONLY_ONCE | {"ctypes", "platform", "subprocess", "urllib", "fsspec.config", "networkx", "tqdm.utils"}


def raw_environment() -> dict[bytes, bytes]:
    """Return the dict behind os.environ, which is 30 times as fast to search and to compare."""
    data: dict[bytes, bytes] = vars(os.environb)["_data"]
    return data


class ImportEnvironment:
    """Records the calls of Python code. late_settings.py has the variables that C code reads."""

    def __init__(self, ignored: frozenset[str] = frozenset()) -> None:
        """`ignored`: variables that do not count."""
        self.before = dict(os.environ)
        self._ignored = frozenset(map(os.fsencode, ignored))
        self._values: dict[str, dict[bytes, bytes | None]] = {}  # module → variable → value; None: it was not set
        self._changes: dict[str, dict[bytes, bytes | None]] = {}  # module → variable → new value; None: deleted
        self._defaults: dict[str, dict[bytes, bytes]] = {}  # module → variable → value, if it is not set
        self._changed: set[bytes] = set()
        self._listed: dict[str, dict[bytes, bytes]] = {}  # module that reads all variables → those with its name
        self._next: Iterator[bytes] = iter(())

    def start(self, hooks: Hooks, importing: Callable[[], str]) -> None:
        """Record until the hooks are removed. `importing` returns the module that is being imported."""

        def change(_: object, key: Any, value: Any = None) -> None:
            self._changed.add(name := os.fsencode(key))
            self._changes.setdefault(importing(), {})[name] = None if value is None else os.fsencode(value)

        def set_default(environ: Any, key: Any, value: Any) -> Any:
            name, default = environ.encodekey(key), environ.encodevalue(value)
            self._defaults.setdefault(importing(), {})[name] = default
            if name not in raw_environment():
                self._changed.add(name)
            os.putenv(name, raw_environment().setdefault(name, default))
            return environ.decodevalue(raw_environment()[name])

        def go_through(_: object) -> None:
            if _keeps_no_variables(importing()):
                self._listed[importing()] = _named_after(importing())
                self._next = iter(list(raw_environment()))
            else:  # also if it is not set, as in a zygote that has only read the script
                self.read_rank(importing())

        hooks.spy_method(os._Environ, "__getitem__", lambda _, key: self._read(importing(), os.fsencode(key)))
        hooks.spy_method(os._Environ, "__setitem__", change)
        hooks.spy_method(os._Environ, "__delitem__", change)
        hooks.spy_method(os._Environ, "setdefault", set_default)
        hooks.spy_method(os._Environ, "__iter__", go_through)

    def read_rank(self, module: str) -> None:
        """Record that a module has got the rank in another way than from its variable."""
        self._values.setdefault(module, {}).setdefault(b"RANK", raw_environment().get(b"RANK"))

    def _read(self, module: str, name: bytes) -> None:
        if next(self._next, None) == name:  # a part of a harmless copy
            return
        self._next = iter(())
        if name not in self._changed and name not in self._ignored:
            self._values.setdefault(module, {}).setdefault(name, raw_environment().get(name))

    def next_import(self) -> None:
        """Begin another import of the script, which may have changed the variables that earlier modules have set."""
        self._changed.clear()

    def forget(self, module: str, variables: Iterable[str] | None = None) -> None:
        """Forget that a module has read these variables. None: forget the module."""
        if variables is None:
            for table in (self._values, self._changes, self._defaults, self._listed):
                table.pop(module, None)
        for name in variables or ():
            self._values.get(module, {}).pop(os.fsencode(name), None)

    def touching(self) -> set[str]:
        """Return the modules that have read or changed a variable."""
        return {*self._values, *self._changes, *self._defaults, *self._listed}

    def touched_by(self, modules: Iterable[str]) -> list[str]:
        """Return those of these modules that have read or changed a variable."""
        touching = self.touching()
        return [name for name in modules if name in touching]

    def reads(self, module: str) -> list[str]:
        """Return the variables that this module has read."""
        return [os.fsdecode(name) for name in self._values.get(module, ())]

    def sets(self, module: str) -> list[str]:
        """Return the variables that this module has set."""
        return [os.fsdecode(name) for name in (*self._changes.get(module, ()), *self._defaults.get(module, ()))]

    def outdated(self, module: str) -> list[str]:
        """Return the variables whose value has changed since this module read them."""
        now = raw_environment()
        names = {name for name, value in self._values.get(module, {}).items() if now.get(name) != value}
        if module in self._listed:
            names.update(name for name, _ in self._listed[module].items() ^ _named_after(module).items())
        return sorted(map(os.fsdecode, names))

    def is_set_since(self, name: str) -> bool:
        """Return whether a variable has changed since before the first import."""
        return os.environ.get(name) != self.before.get(name)

    def repeat_changes(self, module: str) -> None:
        """Change the environment like the import of this module did. If the module read a variable before it set it,
        and the variable has another value now, that value stays: the module sets only a default."""
        for name, default in self._defaults.get(module, {}).items():
            os.environb.setdefault(name, default)
        reads = self._values.get(module, {})
        for name, value in self._changes.get(module, {}).items():
            if name in reads and os.environb.get(name) != reads[name]:
                continue
            if value is None:
                os.environb.pop(name, None)
            else:
                os.environb[name] = value


def _keeps_no_variables(importing: str) -> bool:
    """Return whether the code that goes through the environment now is known not to keep the rank from it."""
    return package_of(importing) in ONLY_ONCE or any(not _SCANNERS.isdisjoint(lineage(it)) for it in callers())


def _named_after(module: str) -> dict[bytes, bytes]:
    """Return the variables that a module probably looks for if it goes through all."""
    prefix = os.fsencode(package_of(module).upper() + "_")
    return {name: value for name, value in raw_environment().items() if name.startswith(prefix)}
