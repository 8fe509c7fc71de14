"""Record what an import reads of its process, besides variables. A worker takes the module only if it has the same."""

from __future__ import annotations

import os
import sys
import types
from functools import partial

from .hooks import MISSING, Spy, callers, package_of
from .journal import ONLY_ONCE
from .recorder import Observer, namespace
from .surroundings import has_log_handlers, working_directory

TYPE_CHECKING = False  # as in typing, which costs milliseconds to import
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

    from .hooks import Hooks
    from .installed import Stamps
    from .journal import Record
    from .recorder import Recorder
    from .surroundings import Stage

_IS_FUNCTION = 1  # inspect.CO_OPTIMIZED
_C10D = "torch.distributed.distributed_c10d"
PLAIN = (str, int, float, bool, type(None))


class Inputs(Observer):
    def __init__(self, recorder: Recorder, hooks: Hooks, stage: Stage, stamps: Stamps) -> None:
        import logging

        self._recorder, self._stage, self._stamps, self._hooks = recorder, stage, stamps, hooks
        self._code: dict[str, types.CodeType] = {}  # of the imports in progress
        self._streams = {"stdout": sys.stdout, "stderr": sys.stderr}
        self._references: dict[str, int] = {}
        self._argv, self._cwd = sys.argv, os.getcwd
        hooks.audit(self._audit)
        hooks.spy(os, "getcwd", self._reads_directory)
        hooks.spy(os, "isatty", self._reads_terminal)
        for fd, stream in enumerate((sys.stdin, sys.stdout, sys.stderr)):
            hooks.spy(stream, "isatty", partial(self._reads_terminal, fd))
        hooks.spy(logging, "basicConfig", self._reads_handlers)
        hooks.spy_method(logging.Logger, "hasHandlers", self._reads_handlers)
        hooks.replace(sys, "argv", MISSING)
        hooks.replace(sys, "__getattr__", self._reads_arguments)
        self._watch_process_group()

    def _watch_process_group(self) -> None:
        """All of torch's questions to the default group, such as `get_rank`, read this property."""
        world = namespace(sys.modules.get(_C10D)).get("_World")
        if world is not None and isinstance(plain := vars(world).get("default_pg"), property):
            self._hooks.replace(world, "default_pg", plain.getter(partial(self._asks_group, plain)))

    def _asks_group(self, plain: property, world: object) -> object:
        if (record := self._recorder.current) is not None and package_of(record.name) not in ONLY_ONCE:
            self._recorder.environment.read_rank(record.name)
        return plain.__get__(world)

    def _require(self, what: str, read: Callable[[], object], value: object) -> None:
        if (record := self._recorder.current) is not None:
            record.conditions.setdefault(what, lambda: read() == value)

    def _reads_directory(self) -> None:
        self._require("the working directory", working_directory, self._cwd())

    def _reads_terminal(self, fd: int) -> bool | None:
        if fd > 2:
            return None
        answer = fd in self._stage.terminals
        self._require(f"whether descriptor {fd} is a terminal", lambda: os.isatty(fd), answer)
        return answer

    def _reads_handlers(self, *_: object, **__: object) -> None:
        # Otherwise it only sees the handler of an earlier module, which has this condition.
        if not has_log_handlers() or self._stage.has_log_handlers:
            self._require("the handlers of the root logger", has_log_handlers, has_log_handlers())

    def _reads_arguments(self, name: str) -> list[str]:
        if name != "argv":
            raise AttributeError(f"module 'sys' has no attribute {name!r}")
        self._require("sys.argv", lambda: sys.argv, list(self._argv))
        return self._argv

    def _audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event == "exec" and self._recorder.stack:
            self._code.setdefault(self._recorder.stack[-1].name, arguments[0])
        elif event == "open" and self._recorder.is_learning and isinstance(arguments[0], str | os.PathLike):
            path, flags = os.fsdecode(arguments[0]), arguments[2]
            is_data = not path.startswith(("/proc/", "/sys/", "/dev/")) and not path.endswith((".py", ".pyc"))
            # tempfile opens a folder to remove it.
            is_read = is_data and not flags & os.O_ACCMODE and {"importlib.metadata", "tempfile"}.isdisjoint(callers())
            if is_read and (record := self._recorder.current) is not None:
                self._stamps.add(os.path.abspath(path), record.name)

    def begin(self, name: str) -> None:
        self._references = self._count_references()
        if (tempfile := sys.modules.get("tempfile")) is not None:
            vars(tempfile)["tempdir"] = None  # so that each module that asks for it reads TMPDIR

    def pause(self) -> None:
        before, self._references = self._references, self._count_references()
        for name, count in self._references.items():
            if count > before[name]:  # it keeps the stream, as a handler of a logger does
                self._require(f"sys.{name}", partial(_is_unchanged, name), True)

    def _count_references(self) -> dict[str, int]:
        return {name: sys.getrefcount(stream) for name, stream in self._streams.items()}

    def end(self, name: str) -> None:
        if name == _C10D:
            self._watch_process_group()
        code, record = self._code.pop(name, None), self._recorder.current
        if code is not None and record is not None:
            _add_attributes(record, _names_in(code))


def _is_unchanged(stream: str) -> bool:
    return getattr(sys, stream) is getattr(sys, f"__{stream}__")


def _names_in(code: types.CodeType) -> set[str]:
    """Return the names in a module and its classes, without those in its functions."""
    classes = (it for it in code.co_consts if isinstance(it, types.CodeType) and not it.co_flags & _IS_FUNCTION)
    return set(code.co_names).union(*map(_names_in, classes))


def _add_attributes(record: Record, names: set[str]) -> None:
    """Add the functions, classes and settings of other modules that a module names. A script may replace them."""
    queue = list({part for it in record.entries if isinstance(it, str) for part in (it, package_of(it))})
    own = namespace(sys.modules.get(record.name))
    for source in queue:
        holder = sys.modules.get(source)
        attributes = namespace(holder)
        for name in attributes.keys() & names:
            value = attributes[name]
            if sys.modules.get(child := f"{source}.{name}", MISSING) is value:
                if child not in queue:
                    queue.append(child)
            elif value is None and type(own.get(name)) is types.ModuleType:
                continue  # `import deepspeed.comm as dist` does not read the placeholder `deepspeed.dist`
            elif not name.startswith("_") and type(value) is not Spy and (callable(value) or type(value) in PLAIN):
                record.attributes.append((source, holder, name, value))
