"""The zygote: a process that has imported torch, and forks workers, the store server and the next zygote.

It runs by path in the workers' interpreter, with the workers' flags, environment, working directory and signal
settings, so that a forked process differs as little as possible from `python -u script.py` (see also script.py). Its
socket to the spawner is descriptor 3. It is single-threaded and has no gRPC, no CUDA context and no parallel operation,
because a fork of such a process hangs or fails.

The first message from the spawner is {argv, modules, ignored, blocked}: a worker's command line, the modules to import
("torch" first), and the workers' signal settings. Each later message requests a process: {argv, env, cpus, worker,
reports_steps} with the descriptors for its 0, 1, 2, ..., and one more to which the process writes its pid, or an error
text. {warm: modules} requests a warm zygote, which also imports these modules, and {reserve: true} a process that waits
for one request of a worker and becomes it. Their only other descriptor is their socket.

Messages to the spawner have a field `is`: ready; failed {text, missing}, before the zygote exits, where `missing` means
that torch is not installed; importing {name}, before each module; refused {text}, for a skipped module.

An intermediate process forks the new ones and exits at once, so the spawner adopts them.
"""

from __future__ import annotations

import atexit
import ctypes
import gc
import importlib
import io
import os
import select
import signal
import socket
import sys
import time
import warnings

TYPE_CHECKING = False  # as in typing, which costs milliseconds to import
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from typing import Any

    from rdzv.processes.bare import proc_title
    from rdzv.processes.bare.import_environment import ImportEnvironment
    from rdzv.processes.bare.late_settings import Late, Notes, is_final, too_late
    from rdzv.processes.bare.optimizer_steps import OPTIMIZER, report_steps
    from rdzv.processes.bare.preloaded import HiddenModules, ImportRecorder
    from rdzv.processes.bare.script import Command
    from rdzv.processes.bare.script_variables import variables_set_by
    from rdzv.processes.bare.signal_state import Given, set_for_worker
    from rdzv.processes.bare.wire import Body, Channel, Gone, to_bytes
else:  # run by path. The script must find neither this directory nor these modules.
    if getattr(sys.flags, "safe_path", False):
        sys.path.insert(0, os.path.dirname(os.path.abspath(__file__)))
    import proc_title
    from import_environment import ImportEnvironment
    from late_settings import Late, Notes, is_final, too_late
    from optimizer_steps import OPTIMIZER, report_steps
    from preloaded import HiddenModules, ImportRecorder
    from script import Command
    from script_variables import variables_set_by
    from signal_state import Given, set_for_worker
    from wire import Channel, Gone, to_bytes

    del sys.path[0]
    for _name in (
        "import_environment",
        "late_settings",
        "optimizer_steps",
        "preloaded",
        "proc_title",
        "script",
        "script_variables",
        "signal_state",
        "wire",
    ):
        del sys.modules[_name]

# The initial content of a main module, for this version of Python.
PRISTINE = {name: value for name, value in globals().items() if name.startswith("__")}
WIRE_FD = 3
PR_SET_PDEATHSIG = 1
# With this variable torch.cuda.is_available() asks NVML, so modules that call it during their import can be preloaded.
HARMLESS_CUDA_CHECK = "PYTORCH_NVML_BASED_CUDA_CHECK"
# A warm zygote imports with a quarter of one processor. (Forked workers would inherit a lower priority, and imports in
# a thread would leave thread-local state behind.)
RESTS = 3
_libc = ctypes.CDLL(None, use_errno=True)


class Unfit(Exception):
    """This process cannot be forked safely. The text is for users."""


class Failed(Exception):
    """A module cannot be imported. The text is for users."""


class Request:
    """A requested process."""

    def __init__(self, body: Body, fds: list[int]) -> None:
        *self.fds, self.start_fd = fds
        self.warm: list[str] | None = body.get("warm")
        self.reserve: bool = body.get("reserve", False)
        self.worker: bool = body.get("worker", False)
        self.cpus: list[int] = body.get("cpus", [])
        self.reports_steps: bool = body.get("reports_steps", False)
        self.argv = [to_bytes(word) for word in body.get("argv", ())]
        self.env = {to_bytes(name): to_bytes(value) for name, value in body.get("env", {}).items()}

    def close(self) -> None:
        for fd in (*self.fds, self.start_fd):
            os.close(fd)

    def fail(self, refused: OSError) -> None:
        os.write(self.start_fd, f"cannot fork: {refused.strerror}".encode())


# ---------------------------------------------------------------------------------------------------- what it imports


class Imports:
    """The imported modules, hidden from sys.modules."""

    def __init__(self, command: Command, modules: list[str], report: Callable[[Body], None]) -> None:
        """Import like a worker would. Raises Unfit, and ModuleNotFoundError if torch is not installed."""
        if more := _threads() - 1:
            raise Unfit(f"sitecustomize or a .pth file starts {more} thread(s), which forked workers would lack")
        self.report = report
        os.environ.setdefault(HARMLESS_CUDA_CHECK, "1")
        self.environment = ImportEnvironment(frozenset((HARMLESS_CUDA_CHECK,)))
        self.notes = Notes()
        self._command, self._script_sets = command, variables_set_by(command, os.environ)
        self.notes.add(self._script_sets)
        self._check_script(())
        self._recorder = ImportRecorder(self.environment)
        gc.disable()  # this saves an eighth of the time of `import torch`, which creates almost no garbage
        try:
            self._import(modules[0], "import")
        except ModuleNotFoundError as error:
            if error.name == "torch" == modules[0]:
                raise
            raise Unfit(f"import {modules[0]}: {error}") from error
        except Failed as problem:
            raise Unfit(f"import {modules[0]}: {problem}") from problem
        gc.enable()
        for name in modules[1:]:
            self._import_if_possible(name, "--preload")
        self._check_script(self.environment.touched_by(sys.modules))
        self.hidden = self._recorder.hide()

    def add(self, modules: list[str]) -> None:
        """Import more modules, slowly. Raises Unfit."""
        self._recorder.resume(self.hidden)
        pace = Pace()
        sys.meta_path.insert(0, pace)
        known = set(sys.modules)
        for name in modules:
            self._import_if_possible(name, "--preload-later")
        sys.meta_path.remove(pace)
        for name in set(sys.modules) - known:
            for variable in self.environment.reads(name) if is_final(name, sys.modules[name]) else ():
                if variable in self.notes:
                    raise Unfit(f"import {name}: it reads {variable}, which the script sets")
        self.hidden = self._recorder.hide()

    def _check_script(self, imported: Iterable[str]) -> None:
        """Raise Unfit if the script sets a variable that would have no effect on imported modules."""
        if names := too_late(self._script_sets, self.environment, imported):
            raise Unfit(
                f"{self._command.module or os.path.basename(self._command.script)} sets {' and '.join(names)}\n"
                "To avoid this, set it in the environment of rdzvrun."
            )

    def _import_if_possible(self, name: str, option: str) -> None:
        """Import a module that workers do not need. Raises Unfit if this process cannot be forked safely after it."""
        try:
            self._import(name, option)
        except (Failed, ModuleNotFoundError) as problem:
            self.report({"is": "refused", "text": f"import {name}: {problem}"})

    def _import(self, name: str, option: str) -> None:
        self.report({"is": "importing", "name": name})
        umask, cwd = os.umask(0o077), os.getcwd()
        os.umask(umask)
        self._recorder.watch(name)
        try:
            importlib.import_module(name)
        except ModuleNotFoundError:
            raise
        except BaseException as error:
            raise Failed(f"{type(error).__name__}: {error}") from error
        finally:
            _check_forks(option, name)
            os.umask(umask)
            os.chdir(cwd)


class Pace:
    """A finder that finds nothing, and sleeps for a multiple of the processor time since its last call, because workers
    of this node are training."""

    def __init__(self) -> None:
        self._since = time.thread_time()

    def find_spec(self, name: str, path: object = None, target: object = None) -> None:
        time.sleep((time.thread_time() - self._since) * RESTS)
        self._since = time.thread_time()


def _threads() -> int:
    return len(os.listdir("/proc/self/task"))


def _check_forks(option: str, name: str) -> None:
    """Raise Unfit if a fork of this process would not work."""
    pid = _fork()  # OpenBLAS ends its threads before a fork, and restarts them when needed
    if pid == 0:
        torch = sys.modules.get("torch")
        devices = [getattr(torch, kind, None) for kind in ("cuda", "xpu")]
        os._exit(any(getattr(device, "_is_in_bad_fork", bool)() for device in devices))
    if os.waitpid(pid, 0)[1]:
        raise Unfit(f"{option} {name}: it initialises CUDA, which forked workers could not use then")
    if more := _threads() - 1:
        raise Unfit(f"{option} {name}: it starts {more} thread(s), which forked workers would lack")


# ---------------------------------------------------------------------------------------------------- what it forks


def serve(channel: Channel, notes: Notes) -> Forked:
    """Fork requested processes. Return only in the forked processes. Raises Gone."""
    poll = select.poll()
    poll.register(channel, select.POLLIN)
    while True:
        requests = []
        for request in (Request(body, fds) for body, fds in channel.receive()):
            if request.worker and notes.is_late:
                request.close()  # the spawner then starts the worker by exec
            else:
                requests.append(request)
        if requests:
            # Otherwise each process would write the buffered output again.
            sys.stdout.flush()
            sys.stderr.flush()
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
        pid = _fork()
    except OSError as refused:
        pid = -1
        for request in requests:
            request.fail(refused)
    if pid == 0:
        parent = os.getpid()
        for request in requests:
            try:
                if _fork() == 0:
                    os.close(writer)
                    os.write(request.start_fd, b"%d" % os.getpid())
                    return Forked(request, parent, reader)
            except OSError as refused:
                request.fail(refused)
        os._exit(0)
    os.close(reader)
    os.close(writer)
    if pid > 0:
        os.waitpid(pid, 0)
    return None


def _fork() -> int:
    with warnings.catch_warnings():
        # Python 3.12 and newer warn about threads; these are OpenBLAS's.
        warnings.simplefilter("ignore", DeprecationWarning)
        return os.fork()


# ---------------------------------------------------------------------------------------------------- what it becomes


class Forked:
    """A forked process, before it runs its command."""

    def __init__(self, request: Request, parent: int, parent_fd: int) -> None:
        self.request = request
        self._parent = parent
        self._parent_fd = parent_fd  # ends when the parent does
        self._is_adopted = False

    def exec_like(self, imports: Imports, path: list[str], given: Given) -> Command:
        """Make this process equal to a new interpreter, and return its command. `path`: sys.path without its first
        entry."""
        request = self.request
        if request.worker:
            set_for_worker(given)
        if request.cpus:
            os.sched_setaffinity(0, request.cpus)
        for place, fd in enumerate(request.fds):
            os.dup2(fd, place)
            os.close(fd)
        proc_title.show(request.argv, request.env)
        os.environb.clear()
        os.environb.update(request.env)
        if request.reports_steps and (optimizer := imports.hidden.get(OPTIMIZER)) is not None:
            report_steps(optimizer)
        _reopen_streams()
        # Otherwise objects that are frozen now are not destroyed at exit, and unclosed files would lose data.
        atexit.register(gc.unfreeze)
        command = Command([os.fsdecode(word) for word in request.argv])
        command.set_up(path)
        late = Late(imports.environment, imports.notes)
        imports.hidden.open(late.apply, late.warn_of_copy)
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
        # The first write to a page after a fork copies it. Most of these are copied now, while nobody waits.
        imports.hidden.rehearse()
        requests: list[Request] = []
        while not requests:
            select.select([channel], [], [])
            requests = [Request(body, fds) for body, fds in channel.receive()]
        [self.request] = requests
        channel.close()
        if imports.notes.is_late:
            os._exit(0)  # the spawner then starts the worker by exec
        os.write(self.request.start_fd, b"%d" % os.getpid())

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
        _libc.prctl(PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
        if os.getppid() != spawner:
            os._exit(127)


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


def _renew(hidden: HiddenModules) -> None:
    """Renew random state, and values that depend on the process or its environment. (`random` does this itself after a
    fork.)"""
    if (tempfile := sys.modules.get("tempfile")) is not None:
        vars(tempfile)["tempdir"] = None
    if (threading := sys.modules.get("threading")) is not None:
        threading.main_thread()._set_native_id()
    if (process := sys.modules.get("multiprocessing.process")) is not None:
        process.current_process().authkey = os.urandom(32)
    if (numpy_random := hidden.get("numpy.random")) is not None:
        numpy_random.seed()
    if (torch := hidden.get("torch")) is not None:
        torch.default_generator.seed()


def main() -> Command:
    """Return the command in each forked process, and never in the zygote."""
    spawner = os.getppid()
    os.set_inheritable(WIRE_FD, False)
    channel = Channel(socket.socket(fileno=WIRE_FD))
    try:
        select.select([channel], [], [])
        [(plan, _)] = channel.receive()
        given = Given(frozenset(plan["ignored"]), frozenset(plan["blocked"]))
        prepared = Command(plan["argv"])
        prepared.set_up(list(sys.path))
        imports = Imports(prepared, plan["modules"], channel.post)
        while True:
            gc.freeze()  # without a collection, which would delay the waiting workers
            channel.post({"is": "ready"})
            forked = serve(channel, imports.notes)
            channel.close()
            if forked.request.warm is None:
                break
            channel = forked.open_channel(spawner)
            imports.report = channel.post
            imports.add(forked.request.warm)
        _renew(imports.hidden)
        if forked.request.reserve:
            forked.wait_for_request(forked.open_channel(spawner), imports)
    except Gone:
        os._exit(0)
    except (Unfit, ModuleNotFoundError) as problem:
        channel.post({"is": "failed", "text": str(problem), "missing": isinstance(problem, ModuleNotFoundError)})
        os._exit(1)
    rest = sys.path[1:] if sys.path[:1] == [prepared.path0] else list(sys.path)
    command = forked.exec_like(imports, rest, given)
    forked.wait_for_adoption(spawner)
    # Its destruction would take longer than all of this.
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(imports))
    return command


if __name__ == "__main__":
    COMMAND = main()
    COMMAND.run(PRISTINE)
