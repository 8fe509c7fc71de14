"""Start the spawner's processes by fork and exec."""

from __future__ import annotations

import fcntl
import os
import signal

from . import prctl
from .signal_state import Given, set_for_exec
from .wire import to_bytes

TYPE_CHECKING = False  # as in typing, which costs milliseconds to import
if TYPE_CHECKING:
    from collections.abc import Sequence
    from typing import NoReturn

    from .wire import Body

_WITH_HOOKS = os.path.join(os.path.dirname(os.path.abspath(__file__)), "hooks.py")


class StartRequest:
    """A process to start, with its descriptors. They are closed here once the process has them."""

    __slots__ = ("body", "fds", "ident", "is_worker", "withdrawn")

    def __init__(self, body: Body, fds: list[int]) -> None:
        self.ident: int = body["id"]
        self.is_worker: bool = body["kind"] == "worker"
        self.body = body
        self.fds = fds
        self.withdrawn = False  # the order was withdrawn, but the process may already be starting

    def close(self) -> None:
        for fd in self.fds:
            os.close(fd)
        self.fds = []


def with_hooks(argv: Sequence[str], hooks: Sequence[str]) -> list[str]:
    """Return the command that runs a Python command with these hooks."""
    return [argv[0], "-u", _WITH_HOOKS, ",".join(hooks), *argv] if hooks else list(argv)


def start(order: StartRequest, given: Given) -> tuple[int, int]:
    """Fork and exec. Return the pid and a descriptor. It ends after a successful exec; otherwise it has an error text
    first. `given`: signal settings for the process. Raises OSError."""
    words = [os.fsdecode(to_bytes(word)) for word in order.body["argv"]]
    argv = [os.fsencode(word) for word in with_hooks(words, order.body.get("hooks", ()))]
    env = {to_bytes(name): to_bytes(value) for name, value in order.body["env"].items()}
    own_pid = os.getpid()
    exec_fd, child_fd = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
    try:
        pid = os.fork()
    except OSError:
        os.close(exec_fd)
        os.close(child_fd)
        raise
    if pid == 0:
        _become(argv, env, order.fds, child_fd, own_pid, given, order.body.get("cpus", ()))
    os.close(child_fd)
    order.close()
    return pid, exec_fd


def _become(
    argv: list[bytes],
    env: dict[bytes, bytes],
    fds: list[int],
    error_fd: int,
    parent: int,
    given: Given,
    cpus: Sequence[int],
) -> NoReturn:
    """Run in the child: exec the program, or write the error to `error_fd`."""
    try:
        prctl.prctl(prctl.SET_PDEATHSIG, signal.SIGKILL)
        if os.getppid() != parent:  # the parent died before the line above
            os._exit(127)
        os.setsid()
        signal.set_wakeup_fd(-1)
        set_for_exec(given)
        if cpus:
            os.sched_setaffinity(0, cpus)
        # First move the descriptors to higher numbers, then to 0, 1, 2, ... All others are close-on-exec.
        *above, error_fd = [fcntl.fcntl(fd, fcntl.F_DUPFD_CLOEXEC, len(fds)) for fd in (*fds, error_fd)]
        for place, fd in enumerate(above):
            os.dup2(fd, place)
        os.execvpe(argv[0], argv, env)
    except OSError as refused:
        text = refused.strerror
        if isinstance(refused, FileNotFoundError) and os.path.exists(argv[0]):
            text = "its interpreter (first line), or its loader, is missing"
        os.write(error_fd, f"cannot run {os.fsdecode(argv[0])}: {text}".encode("utf-8", "replace"))
    except BaseException as bug:  # noqa: BLE001  whatever it is, this copy of the spawner must not go on
        os.write(error_fd, f"cannot run {os.fsdecode(argv[0])}: {bug!r}".encode("utf-8", "replace"))
    finally:
        os._exit(127)


def read_now(fd: int) -> bytes | None:
    """Return data from a non-blocking descriptor; None: nothing yet."""
    try:
        return os.read(fd, 4096)
    except BlockingIOError:
        return None
