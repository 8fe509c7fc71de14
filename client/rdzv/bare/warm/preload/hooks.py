"""Observe imports and calls of this process. All private names of the import system are in this file."""

from __future__ import annotations

import builtins
import gc
import importlib.util
import opcode
import sys
from functools import partial

TYPE_CHECKING = False  # as in typing, which costs milliseconds to import
if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from importlib.machinery import ModuleSpec
    from types import FrameType
    from typing import Any

MISSING: Any = object()
IMPORT_SYSTEM = "<frozen importlib._bootstrap"
_bootstrap = sys.modules["_frozen_importlib"]
# These belong to no package. All Cython extensions share their types through the last two.
_SHARED = ("__mp_main__", "_sysconfigdata", "_cython_", "cython_runtime")
_STANDARD = sys.stdlib_module_names - {"distutils"}  # setuptools puts its own in this place, and patches it


def package_of(name: str) -> str:
    return name.partition(".")[0]


def lineage(name: str) -> list[str]:
    """Return the packages of a module, outermost first, and the module."""
    parts = name.split(".")
    return [".".join(parts[: count + 1]) for count in range(len(parts))]


def is_standard(name: str) -> bool:
    return package_of(name) in _STANDARD or name.startswith(_SHARED)


def is_ours(frame: FrameType) -> bool:
    return bool(frame.f_globals.get("__package__") == __package__)


def callers() -> list[str]:
    """Return the modules of the calling frames outside this package, up to the first that is not a standard one."""
    found: list[str] = []
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and (not found or is_standard(found[-1])):
        if not is_ours(frame):
            found.append(str(frame.f_globals.get("__name__")))
            if frame.f_code.co_name == "<module>":
                break
        frame = frame.f_back
    return found


def importer_of(name: str) -> str:
    """Return the module whose own source names this import; empty: none, or a standard one.

    A call of `import_module` counts only within a package. Hydra, for one, imports whatever a user's file names.
    """
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and (is_ours(frame) or frame.f_code.co_filename.startswith(IMPORT_SYSTEM)):
        frame = frame.f_back
    if frame is None or frame.f_code.co_filename.startswith("<"):
        return ""
    is_statement = frame.f_code.co_code[frame.f_lasti] == opcode.opmap["IMPORT_NAME"]
    if frame.f_globals.get("__name__") == "importlib":
        frame = frame.f_back or frame
    module = str(frame.f_globals.get("__name__"))
    return module if (is_statement or package_of(module) == package_of(name)) and not is_standard(module) else ""


class Spy:
    """Calls `before`, and then a built-in function. Like that function, it does not become a method in a class."""

    def __init__(self, plain: Callable[..., Any], before: Callable[..., Any]) -> None:
        self.__wrapped__ = plain
        self.before: Callable[..., Any] | None = before

    def __call__(self, /, *arguments: Any, **more: Any) -> Any:
        result = self.before(*arguments, **more) if self.before is not None else None
        return self.__wrapped__(*arguments, **more) if result is None else result

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "__wrapped__"), name)


class Hooks:
    """Changes to the interpreter that last until `remove`."""

    def __init__(self) -> None:
        self._replaced: list[tuple[Any, str, Any, Any]] = []
        self._spies: list[Spy] = []
        self._audits: list[Any] = []
        self._is_removed = False

    def replace(self, holder: Any, name: str, value: Any) -> None:
        self._replaced.append((holder, name, vars(holder).get(name, MISSING), value))
        put(holder, name, value)

    def spy(self, holder: Any, name: str, before: Callable[..., Any]) -> None:
        """Call `before` with the arguments of each call. If it returns a value, the function itself is not called."""
        self._spies.append(Spy(getattr(holder, name), before))
        self.replace(holder, name, self._spies[-1])

    def spy_method(self, kind: type, name: str, before: Callable[..., Any]) -> None:
        """Like `spy`, for a method."""
        spy = Spy(getattr(kind, name), before)
        self._spies.append(spy)
        self.replace(kind, name, lambda *arguments, **more: spy(*arguments, **more))

    def audit(self, hook: Callable[[str, tuple[Any, ...]], None]) -> None:
        self._audits.append(partial(hook))
        sys.addaudithook(self._audits[-1])

    def loads(self, begin: Callable[[str], None], end: Callable[[str, BaseException | None], None]) -> None:
        """Call `begin` and `end` around each import of a module that is not in sys.modules.

        The import system holds a lock for just this time. A finder would not see the end, and would take `find_spec`
        for an import. A wrapped loader would show in tracebacks, and change the place of warnings.
        """
        plain: Any = _bootstrap._ModuleLockManager

        class Observed(plain):  # type: ignore[misc]
            def __enter__(self) -> None:
                self.is_load = self._name not in sys.modules
                if self.is_load:
                    begin(self._name)
                super().__enter__()

            def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
                super().__exit__(kind, error, traceback)
                if self.is_load:
                    end(self._name, error)

        self.replace(_bootstrap, "_ModuleLockManager", Observed)

    def uses(self, used: Callable[[str, Sequence[str]], None]) -> None:
        """Call `used` after each import, also of a loaded module, with its full name and the names taken from it."""
        plain_statement, plain_call = builtins.__import__, _bootstrap._gcd_import

        def statement(name: str, globals: Any = None, locals: Any = None, fromlist: Any = (), level: int = 0) -> Any:  # noqa: A002
            module = plain_statement(name, globals, locals, fromlist, level)
            if not self._is_removed:
                used(getattr(module, "__name__", "") if level else name, fromlist or ())
            return module

        def call(name: str, package: str | None = None, level: int = 0) -> Any:
            module = plain_call(name, package, level)
            if not self._is_removed:
                used(importlib.util.resolve_name("." * level + name, package), ())
            return module

        for function in (statement, call):  # warnings and tracebacks skip the frames of this file name
            function.__code__ = function.__code__.replace(co_filename=f"{IMPORT_SYSTEM}>")
        self.replace(builtins, "__import__", statement)
        self.replace(_bootstrap, "_gcd_import", call)

    def remove(self, *, aliases: bool) -> None:
        """Undo all changes. `aliases`: also search the heap for names such as that of `from os import getpid`."""
        self._is_removed = True
        for holder, name, plain, value in reversed(self._replaced):
            if vars(holder).get(name, MISSING) is value:
                put(holder, name, plain)
        for spy in self._spies:
            spy.before = None
        for hook in self._audits:  # it cannot be removed, so it becomes a C function that does nothing
            hook.__setstate__((slice, (), None, None))
        for holder in gc.get_objects() if aliases else ():
            if type(holder) is dict and "__builtins__" in holder:
                holder.update({name: value.__wrapped__ for name, value in holder.items() if type(value) is Spy})


def find_without_imports(package: str) -> ModuleSpec | None:
    """Return the spec of a top-level name, or None. The finders of packages may run any code: that of setuptools
    imports setuptools when it is asked for distutils. Such an import would be part of no step, so it fails here."""

    def forbid(name: str) -> None:
        raise ImportError(name)

    hooks = Hooks()
    hooks.loads(forbid, lambda *_: None)
    try:
        return importlib.util.find_spec(package)
    except Exception:  # noqa: BLE001  a real import meets this error too
        return None
    finally:
        hooks.remove(aliases=False)


def put(holder: Any, name: str, value: Any) -> None:
    """Set an attribute of a class or another object without running its code. MISSING deletes it."""
    if not isinstance(holder, type):
        if value is MISSING:
            vars(holder).pop(name, None)
        else:
            vars(holder)[name] = value
        return
    # A metaclass that is written in C must be asked itself.
    meta: Any = type(holder)
    meta = next(it for it in meta.__mro__ if type(vars(it).get("__setattr__")) is type(type.__setattr__))
    if value is not MISSING:
        meta.__setattr__(holder, name, value)
    elif name in vars(holder):
        meta.__delattr__(holder, name)
