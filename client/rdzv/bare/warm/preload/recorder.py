"""Write the journal while the zygote imports."""

from __future__ import annotations

import atexit
import sys
import types
from functools import partial

from .hooks import MISSING, callers, is_standard, package_of, put
from .journal import Effect, Journal, Record

TYPE_CHECKING = False  # as in typing, which costs milliseconds to import
if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from typing import Any

    from .environment import ImportEnvironment
    from .hooks import Hooks


class Observer:
    """Is notified of imports. In each call `Recorder.current` is the module in question."""

    def begin(self, name: str) -> None:
        """The import of a module begins. An exception prevents it."""

    def pause(self) -> None:
        """The code of a module stops running, because it ends or imports another one."""

    def end(self, name: str) -> None:
        """The import of a module has ended, perhaps with an error. An exception makes it fail."""


class Recorder:
    """Records which modules each module imports, its variables and its exit functions. Observers add the rest."""

    def __init__(self, environment: ImportEnvironment) -> None:
        self.environment = environment
        self.journal = Journal()
        self.observers: list[Observer] = []
        self.stack: list[Record] = []  # the imports in progress
        self.learns = False
        self.trusted: frozenset[str] = frozenset()  # modules that the user has named
        self._known = set(sys.modules)
        self._own_names: dict[str, set[str]] = {}  # package → its attributes at the end of its import

    @property
    def current(self) -> Record | None:
        """Return the record of the running module. None: there is none, or a standard one, which is never hidden."""
        return self.journal.records.get(self.stack[-1].name) if self.stack else None

    @property
    def is_learning(self) -> bool:
        """Return whether the user has named none of the imports in progress."""
        return self.learns and self.trusted.isdisjoint(record.name for record in self.stack)

    def start(self, hooks: Hooks) -> None:
        """Record until the hooks are removed."""
        hooks.loads(self._begin, self._end)
        hooks.uses(self._used)
        self.environment.start(hooks, lambda: self.stack[-1].name if self.stack else "")
        for name in ("register", "unregister"):
            hooks.spy(atexit, name, partial(self._hold_exit_function, getattr(atexit, name)))

    def add(self, redo: Callable[[], object], undo: Callable[[], object] | None = None) -> bool:
        """Add an effect of the running module. Return False if there is none."""
        if (record := self.current) is not None:
            self.journal.add(Effect(redo, undo), [record])
        return record is not None

    def _hold_exit_function(self, plain: Any, function: Any, /, *arguments: Any, **more: Any) -> Any:
        is_held = not is_standard(callers()[0]) and self.add(partial(plain, function, *arguments, **more))
        return function if is_held else None

    def _begin(self, name: str) -> None:
        self._pause()
        record = self.journal.records.get(name) or Record(name, is_learned=self.is_learning)
        if self.stack:
            self.stack[-1].entries[name] = None
        if not is_standard(name):
            self.journal.records[name] = record
        self._known.add(name)
        self.stack.append(record)
        try:
            for observer in self.observers:
                observer.begin(name)
        except BaseException:
            self.stack.pop()
            raise

    def _end(self, name: str, _: BaseException | None) -> None:
        try:
            self._pause()
            attributes = namespace(sys.modules.get(name))
            if "__path__" in attributes and name in self.journal.records:
                self._own_names.setdefault(name, set(attributes))
            for observer in self.observers:
                observer.end(name)
        finally:
            self.stack.pop()

    def _pause(self) -> None:
        if not self.stack:
            return
        for name in reversed(sys.modules):
            if name not in self._known:
                self.adopt(name, self.stack[-1])
            elif name != self.stack[-1].name:
                break
        for observer in self.observers:
            observer.pause()

    def adopt(self, name: str, owner: Record) -> None:
        """Record a module that another one has put into sys.modules without an import."""
        self._known.add(name)
        if not is_standard(name) and not is_standard(owner.name):
            record = self.journal.records[name] = Record(name, is_learned=owner.is_learned)
            record.entries[owner.name] = owner.entries[name] = None

    def strangers(self) -> set[str]:
        """Return the modules that have no record and were not there at the start."""
        return sys.modules.keys() - self._known

    def forget(self, name: str) -> None:
        """Remove a module, so that it is imported again."""
        self._known.discard(name)
        self.environment.forget(name)
        for table in (sys.modules, self.journal.records, self._own_names):
            table.pop(name, None)

    def _used(self, name: str, taken: Sequence[str]) -> None:
        if not self.stack:
            return
        entries = self.stack[-1].entries
        entries[name] = None
        if taken and "__path__" in (attributes := namespace(sys.modules.get(name))):
            own = self._own_names.get(name, ())
            for attribute in attributes.get("__all__", ()) if "*" in taken else taken:
                if attribute not in own and (home := self._home(name, attributes.get(attribute))):
                    entries[home] = None

    def _home(self, package: str, value: object) -> str:
        """Return the module of this package that is this value or defines it; empty: none."""
        kind = type(value)  # attribute access on other types may have side effects
        home = value.__module__ if issubclass(kind, (type, types.FunctionType)) else namespace(value).get("__name__")
        is_near = isinstance(home, str) and home != package and package_of(home) == package_of(package)
        return str(home) if is_near and home in self.journal.records else ""

    def record_late_attributes(self) -> None:
        """Record the submodules and lazily imported names that packages have got after their own import. If a script
        found them there, it would use their modules without importing them."""
        for package, own in self._own_names.items():
            holder = sys.modules.get(package)
            for name in namespace(holder).keys() - own:
                value = vars(holder)[name]
                child = f"{package}.{name}"
                home = child if sys.modules.get(child, MISSING) is value else self._home(package, value)
                if home in self.journal.records:
                    redo = partial(vars(holder).setdefault, name, value)
                    effect = Effect(redo, partial(put, holder, name, MISSING), (id(holder), name))
                    self.journal.add(effect, [self.journal.records[home]])


def namespace(module: object) -> dict[str, Any]:
    """Return the attributes of a module without loading a lazy one; empty for other objects."""
    if not issubclass(type(module), types.ModuleType):
        return {}
    found: dict[str, Any] = object.__getattribute__(module, "__dict__")
    return found
