"""The zygote: a process that has imported torch, and forks workers, the store server and the next zygote.

It runs by path in the workers' interpreter, with the workers' flags, environment, working directory and signal
settings, so that a forked process differs as little as possible from `python -u script.py` (see also script.py). Its
socket to the spawner is descriptor 3. It is single-threaded and has no gRPC, no CUDA context and no parallel operation,
because a fork of such a process hangs or fails.

The first message from the spawner is {argv, modules, ignored, blocked}: a worker's command line, the modules to import
("torch" first), and the workers' signal settings. {rehearse: true} announces a restart. Each other message requests a
process: {argv, env, cpus, worker, hooks} with the descriptors for its 0, 1, 2, ..., that of a worker's import
log, and one to which the process writes its pid, an error text, or CHANGED. {warm: task} requests a warm zygote, which
imports more (preload/lesson.py), and {reserve: true} a process that waits for one request of a worker and becomes it.
Their only other descriptor is their socket.

Messages to the spawner have a field `is`: ready; failed {text, missing}, before the zygote exits, where `missing` means
that torch is not installed; importing {name}, before each module; refused {text}, for a skipped module that the user
has named; left_out {modules}, as in a task; untested {modules}, for skipped steps; error {text}, before an exception
outside the imports ends a warm zygote; spoilt, when it has run a module that must be left out.

An intermediate process forks the new ones and exits at once, so the spawner adopts them.
"""

from __future__ import annotations

import contextlib
import ctypes
import gc
import importlib.machinery
import io
import os
import select
import signal
import socket
import sys

if __name__ == "__main__":  # run by path: see __init__.py
    PRISTINE = {name: value for name, value in globals().items() if name.startswith("__")}  # of a main module
    sys.modules["_rdzv_bare"] = type(sys)("_rdzv_bare")
    sys.modules["_rdzv_bare"].__path__ = [os.path.dirname(os.path.abspath(__file__))]
    __spec__ = importlib.machinery.ModuleSpec("_rdzv_bare.zygote", None)
    if not getattr(sys.flags, "safe_path", False):
        del sys.path[0]

from . import crashes, prctl, proc_title
from .hooks import add_hooks, call_start_hooks
from .script import ScriptCommand
from .signal_state import Given, set_for_worker
from .warm import huge_pages
from .warm.late_settings import Late, Notes, read_for_good, too_late
from .warm.preload import known, lesson, process_state, source, surroundings
from .warm.preload.environment import raw_environment
from .warm.preload.import_log import ImportLogWriter
from .warm.preload.importer import Importer, Unfit
from .warm.quick_exit import QuickExit
from .warm.script_variables import variables_set_by
from .warm.shown_settings import shown
from .wire import CHANGED, Channel, Gone, to_bytes

TYPE_CHECKING = False  # as in typing, which costs milliseconds to import
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

    from .wire import Body

for _name in [it for it in sys.modules if it.startswith("_rdzv_bare")]:  # the script must not find these modules
    del sys.modules[_name]

WIRE_FD = 3
_libc = ctypes.CDLL(None, use_errno=True)


class Request:
    """A requested process."""

    def __init__(self, body: Body, fds: list[int]) -> None:
        *self.fds, self.start_fd = fds
        self.warm: lesson.Task | None = body.get("warm")
        self.reserve: bool = body.get("reserve", False)
        self.worker: bool = body.get("worker", False)
        self.cpus: list[int] = body.get("cpus", [])
        self.hooks: list[str] = body.get("hooks", [])
        self.argv = [to_bytes(word) for word in body.get("argv", ())]
        self.env = {to_bytes(name): to_bytes(value) for name, value in body.get("env", {}).items()}

    def close(self) -> None:
        for fd in (*self.fds, self.start_fd):
            os.close(fd)

    def reply(self, text: bytes) -> bool:
        """Return False if the spawner no longer waits for this process."""
        try:
            os.write(self.start_fd, text)
        except BrokenPipeError:
            return False
        return True

    def report_start(self) -> None:
        """Send the pid of this process, or end it if it is no longer wanted."""
        if not self.reply(b"%d" % os.getpid()):
            os._exit(0)

    def fail(self, refused: OSError) -> None:
        self.reply(f"cannot fork: {refused.strerror}".encode())


# ---------------------------------------------------------------------------------------------------- what it imports


class Imports:
    """The imported modules, hidden from sys.modules."""

    def __init__(self, command: ScriptCommand, modules: list[str], report: Callable[[Body], None]) -> None:
        """Import like a worker would. Raises Unfit, and ModuleNotFoundError if torch is not installed."""
        self.exit = QuickExit()
        self.notes = Notes()
        self.environ = dict(os.environb)
        self.importer = Importer(report, self.notes.is_too_late)
        self._command, self._script_sets = command, variables_set_by(command, os.environ)
        self.notes.add(self._script_sets)
        self._read: set[str] = set()  # variables that imported modules have read for good
        self._check_script()
        named = [name for name in modules[1:] if not name.startswith("rdzv.")]
        for name in [modules[0], *(name for name in modules[1:] if name not in named)]:
            self._import_base(name)
        if named:
            self.importer.run(lesson.named_task(named, is_slow=False), "--preload")
        touched = list(self.importer.environment.touched_by(sys.modules))
        self._read = read_for_good(self.importer.environment, touched)
        self._check_script()
        self.importer.hide()

    def _import_base(self, name: str) -> None:
        try:
            self.importer.import_base(name)
        except ModuleNotFoundError as error:
            if error.name == "torch" == name:
                raise
            raise Unfit(f"import {name}: {error}") from error
        except Unfit:
            raise
        except BaseException as error:
            raise Unfit(f"import {name}: {type(error).__name__}: {error}") from error

    def add(self, task: lesson.Task, report: Callable[[Body], None]) -> None:
        """Import more modules. Raises Unfit."""
        self.importer.report = report
        self.importer.stamps.close()
        self.importer.hidden.show_all()
        if task["reads_source"]:
            source.add_imports(task, self._command.file, self._command.module, self._command.args)
        self.importer.run(task, "--preload-later")
        self.importer.hide()
        self.importer.stamps.watch()
        if task["surroundings"]:  # it has written to most pages, so it shares few with the first zygote
            huge_pages.collapse()

    def _check_script(self) -> None:
        """Raise Unfit if the script sets a variable that would have no effect on imported modules."""
        if names := too_late(self._script_sets, self._read):
            raise Unfit(
                f"{self._command.module or os.path.basename(self._command.script)} sets {' and '.join(names)}\n"
                "To avoid this, set it in the environment of rdzvrun."
            )

    def accept(self, channel: Channel) -> list[Request]:
        """Return the requests that have arrived, without those of workers that need another start. Raises Gone."""
        requests = []
        for body, fds in channel.receive():
            if "rehearse" in body:
                # The first write to a page after a fork copies it. Most of these are copied while the old workers end.
                self.importer.hidden.rehearse()
                continue
            request = Request(body, fds)
            if request.worker and self.importer.stamps.have_changed():
                request.reply(CHANGED)
                request.close()
            elif self._is_too_late(shown(request.hooks)):
                request.close()  # without a reply, so the spawner starts a new process
            else:
                requests.append(request)
        return requests

    def _is_too_late(self, variables: dict[str, str]) -> bool:
        """Return whether a fork could not apply these variables, and say so once."""
        if not variables:
            return False
        self.notes.add(variables)
        names = ", ".join(too_late(variables, self._read))
        if names and (text := f"the script sets {names}, so its workers start as new processes") not in self.notes:
            self.notes.add([text])
            os.write(2, f"rdzvrun: {text}; for quick restarts, set it in the environment of rdzvrun\n".encode())
        return bool(names)


# ---------------------------------------------------------------------------------------------------- what it forks


def serve(channel: Channel, imports: Imports) -> Forked:
    """Fork requested processes. Return only in the forked processes. Raises Gone."""
    poll = select.poll()
    poll.register(channel, select.POLLIN)
    while True:
        if requests := imports.accept(channel):
            # Otherwise each process would write the buffered output again.
            for stream in (sys.stdout, sys.stderr):
                with contextlib.suppress(BrokenPipeError):
                    stream.flush()
            _libc.fflush(None)
            forked = _fork_all(requests)
            for request in requests:
                if forked is None or request is not forked.request:
                    request.close()
            if forked is not None:
                return forked
        poll.poll()


def _fork_all(requests: list[Request]) -> Forked | None:
    """Fork through an intermediate process that exits at once. Return a Forked in each new process, and None here."""
    reader, writer = os.pipe2(os.O_CLOEXEC)
    try:
        pid = process_state.fork()
    except OSError as refused:
        pid = -1
        for request in requests:
            request.fail(refused)
    if pid == 0:
        parent = os.getpid()
        for request in requests:
            try:
                if process_state.fork() == 0:
                    os.close(writer)
                    request.report_start()
                    return Forked(request, parent, reader)
            except OSError as refused:
                request.fail(refused)
        os._exit(0)
    os.close(reader)
    os.close(writer)
    if pid > 0:
        os.waitpid(pid, 0)
    return None


# ---------------------------------------------------------------------------------------------------- what it becomes


class Forked:
    """A forked process, before it runs its command."""

    def __init__(self, request: Request, parent: int, parent_fd: int) -> None:
        self.request = request
        self._parent = parent
        self._parent_fd = parent_fd  # ends when the parent does
        self._is_adopted = False
        self.log: ImportLogWriter | None = None

    def exec_like(self, imports: Imports, path: list[str], given: Given) -> ScriptCommand:
        """Make this process equal to a new interpreter, and return its command. `path`: sys.path without its first
        entry."""
        request, hidden = self.request, imports.importer.hidden
        imports.importer.stamps.close()
        self.log = ImportLogWriter(request.fds.pop()) if request.worker else None
        if request.worker:
            set_for_worker(given)
        if request.cpus:
            os.sched_setaffinity(0, request.cpus)
        if not self._is_adopted:
            self._parent_fd = _moved_up(self._parent_fd, len(request.fds))
        for place, fd in enumerate(request.fds):
            os.dup2(fd, place)
            os.close(fd)
        proc_title.show(request.argv, request.env)
        _set_environment(request.env)
        command = ScriptCommand([os.fsdecode(word) for word in request.argv])
        add_hooks(request.hooks, hidden.get, command)
        _reopen_streams()
        command.set_up(path)
        hidden.open(Late(imports.importer.environment, imports.notes, self.log))
        call_start_hooks(request.hooks)
        return command

    def open_channel(self, spawner: int) -> Channel:
        """Return the channel of a warm zygote or a reserve."""
        (wire_fd,) = self.request.fds
        os.dup2(wire_fd, WIRE_FD, inheritable=False)
        os.close(wire_fd)
        self.wait_for_adoption(spawner)
        return Channel(socket.socket(fileno=WIRE_FD))

    def wait_for_request(self, channel: Channel, imports: Imports) -> None:
        """Return when this reserve has the request of a worker. Raises Gone."""
        while not (requests := imports.accept(channel)):
            select.select([channel], [], [])
        [self.request] = requests
        channel.close()
        self.request.report_start()

    def wait_for_adoption(self, spawner: int) -> None:
        """Return when the spawner is the parent. From then on this process dies with it."""
        if not self._is_adopted:
            self._wait_for_adoption(spawner)
            self._is_adopted = True
        os.close(self.request.start_fd)

    def _wait_for_adoption(self, spawner: int) -> None:
        os.setsid()
        os.read(self._parent_fd, 1)
        os.close(self._parent_fd)
        while os.getppid() == self._parent:  # the descriptor closes a moment before the process is gone
            os.sched_yield()
        prctl.prctl(prctl.SET_PDEATHSIG, signal.SIGKILL)
        if os.getppid() != spawner:
            os._exit(127)


def _moved_up(fd: int, lowest: int) -> int:
    """Return the new number of a descriptor that may be in the place of one that the command inherits."""
    passed = []
    while fd < lowest:
        passed.append(fd)
        fd = os.dup(fd)
    for old in passed:
        os.close(old)
    return fd


def _set_environment(env: dict[bytes, bytes]) -> None:
    """Change only the variables that differ, but keep the order of `env`."""
    now = raw_environment()
    for name in now.keys() - env.keys():
        os.unsetenv(name)
    for name, value in env.items():
        if now.get(name) != value:
            os.putenv(name, value)
    now.clear()
    now.update(env)


def _reopen_streams() -> None:
    """Reopen the standard streams, because their files have changed. They stay the same objects, to which other modules
    may have references."""
    for fd, stream in enumerate((sys.stdin, sys.stdout, sys.stderr)):
        if not isinstance(stream, io.TextIOWrapper):
            continue  # it is closed, or a preloaded module has replaced it
        names = ("encoding", "errors", "line_buffering", "write_through")
        settings = {name: getattr(stream, name) for name in names}
        is_buffered = not isinstance(stream.buffer, io.FileIO)
        mode, buffering = "rb" if fd == 0 else "wb", -1 if is_buffered else 0
        binary: Any = open(fd, mode, buffering, closefd=False)  # noqa: SIM115  it stays open
        getattr(binary, "raw", binary).name = stream.name
        io.TextIOWrapper.__init__(stream, binary, newline="\n", **settings)


def main() -> ScriptCommand:
    """Return the command in each forked process, and never in the zygote."""
    spawner = os.getppid()
    os.set_inheritable(WIRE_FD, False)
    channel = Channel(socket.socket(fileno=WIRE_FD))
    try:
        select.select([channel], [], [])
        [(plan, _)] = channel.receive()
        given = Given(frozenset(plan["ignored"]), frozenset(plan["blocked"]))
        prepared = ScriptCommand(plan["argv"])
        prepared.set_up(list(sys.path))
        imports = Imports(prepared, plan["modules"], channel.send)
        while True:
            gc.freeze()  # without a collection, which would delay the waiting workers
            channel.send({"is": "ready"})
            forked = serve(channel, imports)
            channel.close()
            if forked.request.warm is None:
                break
            channel = forked.open_channel(spawner)
            try:
                imports.add(forked.request.warm, channel.send)
            except (Gone, Unfit):
                raise
            except BaseException as error:
                channel.send({"is": "error", "text": f"{type(error).__name__}: {error}"})
                raise
        known.renew(imports.importer.hidden)
        if forked.request.reserve:
            forked.wait_for_request(forked.open_channel(spawner), imports)
    except Gone:
        os._exit(0)
    except (Unfit, ModuleNotFoundError) as problem:
        with contextlib.suppress(Gone):
            channel.send({"is": "failed", "text": str(problem), "missing": isinstance(problem, ModuleNotFoundError)})
        os._exit(1)
    rest = sys.path[1:] if sys.path[:1] == [prepared.path0] else list(sys.path)
    command = forked.exec_like(imports, rest, given)
    forked.wait_for_adoption(spawner)
    # Its destruction would take longer than all of this.
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(imports))
    if (log := forked.log) is not None:
        imports.exit.watch(log, imports.importer.hidden.modules)
        command.on_end = imports.exit.script_ends
        log.start(surroundings.SurroundingsReader(imports.environ).read_if_changed)
    return command


if __name__ == "__main__":
    crashes.print_stacks()
    COMMAND = main()
    COMMAND.run(PRISTINE)
