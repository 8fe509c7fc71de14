"""Run a script in a forked process as `python -u script.py` would run it in a new one."""

from __future__ import annotations

import importlib.machinery
import io
import os
import runpy
import sys
import types

TYPE_CHECKING = False  # as in typing, which costs milliseconds to import
if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from typing import Any

_OURS = os.path.dirname(os.path.abspath(__file__)) + os.sep


class ScriptCommand:
    """A command line: PYTHON [-u] SCRIPT ARGUMENT..., or with -m MODULE instead of the script."""

    def __init__(self, argv: list[str]) -> None:
        rest = argv[2:] if argv[1] == "-u" else argv[1:]
        self.argv = argv
        self.module = rest[1] if rest[0] == "-m" else None
        self.args = rest[1:] if self.module is None else rest[2:]
        self.script = rest[0]
        # Python does the same, and does not normalise the path.
        self.file = os.path.join(os.getcwd(), self.script)
        self.holds_main = self.module is None and _is_importable_from(self.file)
        self.on_end: Callable[[BaseException | None], object] = id  # gets the exception that ends the script
        self.before_end: Callable[[BaseException | None], object] = id  # the same, and it may never return

    @property
    def path0(self) -> str | None:
        """Return the first entry of sys.path; None: there is none."""
        if self.holds_main:
            return self.file
        if getattr(sys.flags, "safe_path", False):
            return None
        return os.getcwd() if self.module is not None else os.path.dirname(os.path.realpath(self.script))

    def set_up(self, path: list[str]) -> None:
        """Set what the interpreter sets before a script starts. `path`: sys.path without its first entry."""
        sys.orig_argv[:] = self.argv
        sys.argv[:] = [self.script, *self.args]  # -m starts with this too
        sys.path[:] = path if self.path0 is None else [self.path0, *path]

    def run(self, pristine: Mapping[str, object]) -> None:
        """Run the script. Exceptions reach the interpreter, which prints them as usual."""
        module = sys.modules["__main__"] = types.ModuleType("__main__")
        if "__mp_main__" in sys.modules:  # multiprocessing's name for the main module
            sys.modules["__mp_main__"] = module
        namespace = module.__dict__
        namespace.clear()
        namespace.update(pristine, __doc__=None)
        if "__annotations__" in pristine:
            namespace["__annotations__"] = {}
        try:
            if self.module is None and not self.holds_main:
                self._run_file(namespace)
            else:
                self._run_module(namespace)
        except BaseException as error:
            self.before_end(error)
            self.on_end(error)
            if not isinstance(error, SystemExit):
                sys.excepthook = _without_us(sys.excepthook, self.on_end)
            raise
        self.before_end(None)
        self.on_end(None)

    def _run_module(self, namespace: dict[str, Any]) -> None:
        namespace["__loader__"] = importlib.machinery.BuiltinImporter
        for name in ("__file__", "__cached__"):
            namespace.pop(name, None)
        runpy._run_module_as_main(self.module or "__main__", self.module is not None)  # type: ignore[attr-defined]

    def _run_file(self, namespace: dict[str, Any]) -> None:
        namespace["__file__"] = self.file
        namespace["__loader__"] = importlib.machinery.SourceFileLoader("__main__", self.file)
        try:
            with io.open_code(self.file) as file:
                source = file.read()
        except OSError as problem:
            sys.stderr.write(
                f"{self.argv[0]}: can't open file {self.file!r}: [Errno {problem.errno}] {problem.strerror}\n"
            )
            raise SystemExit(2) from None
        exec(compile(source, self.file, "exec", dont_inherit=True), namespace)


def _is_importable_from(path: str) -> bool:
    """Return whether the script is a directory or zip file, which has a __main__ module."""
    for hook in sys.path_hooks:
        try:
            hook(path)
        except ImportError:
            continue
        return True
    return False


def _without_us(hook: Callable[..., Any], on_end: Callable[[BaseException], object]) -> Callable[..., Any]:
    """The interpreter's hook for uncaught exceptions, called with a traceback that starts in the script."""

    def shown(kind: type[BaseException], error: BaseException, traceback: types.TracebackType | None) -> None:
        while traceback is not None and traceback.tb_frame.f_code.co_filename.startswith(_OURS):
            traceback = traceback.tb_next
        error.__traceback__ = sys.last_traceback = traceback
        sys.excepthook = hook
        try:
            hook(kind, error, traceback)
        except SystemExit as end:
            on_end(end)
            raise

    return shown
