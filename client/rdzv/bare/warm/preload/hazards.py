"""Find imports that leave something which a fork would share or lose, and stop those that could disturb the workers."""

from __future__ import annotations

import contextlib
import gc
import os
import sys
import time

from . import known, process_state
from .hooks import callers, is_standard, package_of
from .installed import is_installed_file, is_users
from .recorder import Observer, namespace

TYPE_CHECKING = False  # as in typing, which costs milliseconds to import
if TYPE_CHECKING:
    from collections.abc import Callable
    from types import CodeType
    from typing import Any, NoReturn

    from .hooks import Hooks
    from .recorder import Recorder

NOT_INSTALLED = "is not an installed package"
_PID, _RANDOM, _TIME = "remembers its pid", "makes a random id or seed", "remembers the time"
_CLOCKS = frozenset(("time", "time_ns", "strftime", "now", "utcnow", "today"))
# These use the pid and random numbers only for the call.
_FORGETFUL = ("tempfile", "logging", "subprocess", "platform", "ctypes", "importlib")
_CHANGES_FILE = ("os.remove", "os.rename", "os.truncate", "os.rmdir", "shutil.rmtree")
_FORBIDDEN = {
    "socket.connect": "connects a socket",
    "socket.sendto": "sends to a socket",
    "os.kill": "signals a process",
    "os.exec": "replaces its process",
}


class Refused(BaseException):
    """Ends the import of a module that is left out, and of all that wait for it. Their handlers must not catch it."""


class _Start:
    """The process at the beginning of an import."""

    def __init__(self, *, enters_package: bool) -> None:
        self.clocks = time.time(), time.monotonic()
        self.descriptors = process_state.descriptors()
        self.threads = process_state.threads()
        self.has_child = process_state.has_child()
        self.streams = process_state.streams()
        self.settings = process_state.settings() if enters_package else {}
        self.temporary: list[str] = []  # paths that the module has created
        self.generators: list[tuple[Any, object]] = []  # that it has made without a seed, with their first state
        self.remembered = ""  # why it belongs to this process


class Hazards(Observer):
    """Modules that the user has named may remember their process and write files. Learned ones may not."""

    def __init__(
        self,
        recorder: Recorder,
        hooks: Hooks,
        refuse: Callable[[str], NoReturn],
        varies: Callable[[str, str], bool],
    ) -> None:
        """`refuse` leaves out the running module. `varies`: whether this module must not read this variable."""
        import random
        import threading

        self._recorder, self._refuse, self._varies = recorder, refuse, varies
        self._starts: list[_Start] = []
        self._temporary: list[str] = []
        self._files = process_state.open_files()
        self._random_states: dict[str, object] = {}
        self._is_checking = False
        self._seed = random.Random.seed
        hooks.audit(self._audit)
        for name, reason in (("getpid", _PID), ("getppid", _PID), ("urandom", _RANDOM), ("getrandom", _RANDOM)):
            if hasattr(os, name):
                hooks.spy(os, name, lambda *_, reason=reason, **__: self._remember(reason))
        hooks.spy(random, "_urandom", lambda _: self._remember(_RANDOM))
        hooks.spy_method(random.Random, "seed", self._seeds)
        hooks.spy_method(threading.Thread, "start", lambda _: self._prevent(process_state.starts_threads(1)))
        if "_cuda_init" in namespace(torch := sys.modules.get("torch._C")):  # the workers may need all of the GPU
            hooks.spy(torch, "_cuda_init", lambda: self._prevent(process_state.USES_CUDA))
            # Without a driver, torch asks CUDA in place of NVML, and then blames the fork for each error of CUDA.
            hooks.spy(torch, "_cuda_getDeviceCount", lambda: 0 if process_state.lacks_cuda_driver() else None)

    # ------------------------------------------------------------------------------------------------ calls

    @property
    def _start(self) -> _Start | None:
        depth = len(self._recorder.stack)
        return self._starts[depth - 1] if 0 < depth <= len(self._starts) and not self._is_checking else None

    def _prevent(self, reason: str) -> None:
        if self._start is not None and self._recorder.is_learning:
            self._refuse(reason)

    def _remember(self, reason: str) -> None:
        if (start := self._start) is not None and not _is_forgotten(self._recorder.stack[-1].name):
            start.remembered = reason

    def _seeds(self, generator: Any, a: object = None, version: int = 2) -> bool | None:
        if a is not None or (start := self._start) is None:
            return None
        self._seed(generator)
        self._recorder.add(lambda: self._seed(generator))
        if not _is_forgotten(self._recorder.stack[-1].name):
            start.generators.append((generator, generator.getstate()))
        return True

    def _audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event == "open":
            if arguments[2] & (os.O_ACCMODE | os.O_CREAT):
                self._changes_file(arguments[0])
        elif event == "exec":
            self._runs(arguments[0])
        elif event in _CHANGES_FILE:
            self._changes_file(arguments[0])
        elif event in _FORBIDDEN:
            self._prevent(_FORBIDDEN[event])
        elif event == "os.fork":
            self._prevent("starts a child process")
        elif event == "mmap.__new__" and arguments[0] == -1:
            self._prevent("creates shared memory")
        elif event in ("tempfile.mkstemp", "tempfile.mkdtemp") and (start := self._start) is not None:
            start.temporary.append(os.fsdecode(arguments[0]))
            self._temporary.append(start.temporary[-1])

    def _runs(self, code: CodeType) -> None:
        file = code.co_filename
        if os.path.isabs(file) and not is_installed_file(file) and os.path.isfile(file):
            self._prevent(f"runs {file}, which is not installed")
        if (start := self._start) is not None and _reads_clock(code):
            start.remembered = _TIME

    def _changes_file(self, file: Any) -> None:
        if isinstance(file, int) or (path := os.fsdecode(file)) == os.devnull or "__pycache__" in path:
            return
        names = callers()
        is_below_tree = names[0] == "shutil" and not os.path.isabs(path) and bool(self._temporary)
        if not path.startswith(tuple(self._temporary)) and not is_below_tree and "tempfile" not in names:
            self._prevent(f"writes {path}")

    # ------------------------------------------------------------------------------------------------ modules

    def begin(self, name: str) -> None:
        stack = self._recorder.stack
        del self._starts[len(stack) - 1 :]
        if len(stack) == 1:
            self._random_states = process_state.random_states()
        self._starts.append(_Start(enters_package=len(stack) == 1 or package_of(stack[-2].name) != package_of(name)))
        if "." not in name and self._recorder.is_learning and is_users(name):
            self._refuse(NOT_INSTALLED)

    def pause(self) -> None:
        before, self._random_states = self._random_states, process_state.random_states()
        for name, state in before.items():
            if self._random_states.get(name) != state and (start := self._start) is not None:
                start.remembered = f"seeds or uses the generator of {name}"

    def end(self, name: str) -> None:
        if (start := self._start) is None:
            return
        self._is_checking = True
        try:
            is_known = known.repair(self._recorder, name) or known.is_harmless(name) or is_standard(name)
            reason = self._left_behind(start) or self._varying(name)
            if self._recorder.is_learning and not reason:
                reason = _changed_setting(start) or ("" if is_known else _remembered(start, name))
        finally:
            _remove(start.temporary)
            self._is_checking = False
        if reason:
            self._refuse(reason)

    def _left_behind(self, start: _Start) -> str:
        if process_state.threads() > start.threads and (problem := process_state.fork_problem(start.threads)):
            return problem
        if process_state.streams() != start.streams:
            return "replaces sys.stdout, sys.stderr or sys.stdin"
        if process_state.has_child() and not start.has_child:
            return "starts a child process"
        if any(map(os.path.lexists, start.temporary)):
            return "creates a temporary file or folder"
        if len(process_state.descriptors()) > len(start.descriptors):
            gc.collect()
            before, self._files = self._files, process_state.open_files()
            if opened := sorted(self._files.items() - before.items()):
                return f"keeps {opened[-1][1].partition(':[')[0].replace('socket', 'a socket')} open"
        return ""

    def _varying(self, name: str) -> str:
        names = [variable for variable in self._recorder.environment.reads(name) if self._varies(name, variable)]
        return f"reads {names[0]}, which differs between workers or rounds" if names else ""


def _remove(paths: list[str]) -> None:
    """Remove the temporary files and folders of a refused module, whose exit functions never run."""
    for path in paths:
        sys.modules["shutil"].rmtree(path, ignore_errors=True)  # tempfile has imported it
        with contextlib.suppress(OSError):
            os.remove(path)


def _is_forgotten(importing: str) -> bool:
    """Return whether the caller is known not to keep the pid or the random number that it asks for."""
    *standard, caller = callers()
    return known.is_harmless(caller) or known.is_harmless(importing) or package_of(["", *standard][-1]) in _FORGETFUL


def _reads_clock(code: CodeType) -> bool:
    """Return whether the top of a module has a call like datetime.now(). These functions cannot be observed."""
    if _CLOCKS.isdisjoint(code.co_names):
        return False
    import dis

    steps = [it for it in dis.get_instructions(code) if it.opname not in ("PUSH_NULL", "PRECALL", "EXTENDED_ARG")]
    for holder, method, after, then in zip(steps, steps[1:], steps[2:], steps[3:], strict=False):
        if holder.argval == "__main__":  # the rest does not run
            break
        is_method = method.opname in ("LOAD_ATTR", "LOAD_METHOD") and method.argval in _CLOCKS
        is_clock = is_method and holder.argval in (("time",) if "time" in method.argval else ("datetime", "date"))
        is_called = ("CALL" in after.opname and not after.arg) or method.argval == "strftime"
        if is_clock and is_called and after.argval != "%Y" and then.argval != "year":  # these are for a copyright
            return True
    return False


def _changed_setting(start: _Start) -> str:
    now = process_state.settings() if start.settings else {}
    return next((what for what, value in start.settings.items() if now.get(what) != value), "")


def _remembered(start: _Start, name: str) -> str:
    if start.remembered:
        return start.remembered
    if any(generator.getstate() != state for generator, state in start.generators):
        return _RANDOM
    datetime = namespace(sys.modules.get("datetime")).get("datetime", ())
    (began, began_monotonic), now, now_monotonic = start.clocks, time.time(), time.monotonic()
    for value in list(namespace(sys.modules.get(name)).values()):
        is_recent = issubclass(type(value), datetime) and abs(value.year - time.gmtime().tm_year) <= 1
        number = value.timestamp() if is_recent else value
        if type(number) not in (int, float):
            continue
        if int(began) <= number <= now or began * 1e9 <= number <= now * 1e9:
            return _TIME
        if began_monotonic <= number <= now_monotonic and number != round(number, 3):
            return _TIME
    return ""
