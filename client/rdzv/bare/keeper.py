"""The keeper: a tiny process between the launcher and the spawner.

It ends everything below it when the launcher or the spawner dies. One of the three always remains to clean up:

    the launcher dies     the spawner and the keeper kill everything below them, the spawner last
    the spawner dies      the keeper kills what it left behind, and exits with the same status
    the keeper dies       the launcher lets the spawner clean up, then cleans up itself

With `--on-daemon-loss=stop` the keeper is also the watchdog of the worker lease. It receives the end of the lease each
time it is extended. At that instant it kills everything below it, even if the launcher and the spawner are stopped,
and exits with wire.LEASE_ENDED.

It runs by path as `python -S -s keeper.py SOCKET IGNORED BLOCKED NOFILE ISOLATE [LEASE]`, and forks the spawner, which
describes the first four arguments. ISOLATE is "pid" for a PID namespace, in which the kernel ends all processes with
the spawner, or empty. LEASE is a pipe of instants (wire.INSTANT), of which the last one counts. Without it there is no
lease.
"""

from __future__ import annotations

import importlib.machinery
import math
import os
import select
import signal
import socket
import sys
import time

if __name__ == "__main__":  # run by path: see __init__.py
    sys.modules["_rdzv_bare"] = type(sys)("_rdzv_bare")
    sys.modules["_rdzv_bare"].__path__ = [os.path.dirname(os.path.abspath(__file__))]
    __spec__ = importlib.machinery.ModuleSpec("_rdzv_bare.keeper", None)
    if not getattr(sys.flags, "safe_path", False):
        del sys.path[0]

from . import pid_namespace, prctl, spawner
from .kill_tree import clear, send
from .proc_title import name_process
from .signal_state import Given, ignore_signals
from .wire import INSTANT, LEASE_ENDED, RELEASED, Channel

TYPE_CHECKING = False  # as in typing, which costs milliseconds to import
if TYPE_CHECKING:
    from typing import NoReturn

# Interval to check the clock while a lease runs.
LOOK_S = 0.2


def main() -> None:
    ignore_signals()
    socket_fd, ignored, blocked, nofile, isolate, *lease = sys.argv[1:]
    lease_fd = int(lease[0]) if lease else -1
    prctl.prctl(prctl.SET_CHILD_SUBREAPER, 1)
    sock = socket.socket(fileno=int(socket_fd))
    sock.set_inheritable(False)
    problem = pid_namespace.prepare() if isolate else ""
    alive_fd, spawners_fd = os.pipe()  # its end shows that the spawner has ended, on every kernel
    spawner_pid = 0 if problem else os.fork()
    if spawner_pid:
        os.close(spawners_fd)
        name_process("rdzv-keeper")
        _keep(sock, spawner_pid, alive_fd, lease_fd)
    os.close(alive_fd)
    if lease:
        os.close(lease_fd)
    if isolate and not problem:
        problem = pid_namespace.enter()
    name_process("rdzv-spawner")
    channel = Channel(sock)
    if problem:
        channel.post({"is": "forbidden", "text": problem})
    else:
        spawner.main(channel, Given(_numbers(ignored), _numbers(blocked)), int(nofile))


def _numbers(text: str) -> frozenset[int]:
    return frozenset(map(int, filter(None, text.split(","))))


def _keep(sock: socket.socket, spawner_pid: int, alive_fd: int, lease_fd: int) -> NoReturn:
    """Wait until the launcher or the spawner is gone, or the lease has ended. The socket belongs to the spawner; here
    only its end matters, and that of `alive_fd`."""
    poll = select.poll()
    poll.register(sock, select.POLLRDHUP)
    poll.register(alive_fd, 0)  # the end is always reported
    if lease_fd < 0:
        poll.poll()
    elif _lease_ended(poll, lease_fd):
        send(os.kill, spawner_pid, signal.SIGKILL)  # first, because it could start more processes
        clear(last=spawner_pid)
        os._exit(LEASE_ENDED)
    if _has_released(spawner_pid, alive_fd):
        os.waitpid(spawner_pid, 0)
        os._exit(RELEASED)
    status = clear(last=spawner_pid)
    code = 0 if status is None else os.waitstatus_to_exitcode(status)
    os._exit(code if code >= 0 else 128 - code)


def _has_released(spawner_pid: int, alive_fd: int) -> bool:
    """Return whether the spawner has exited so that the processes in the background go on."""
    if not select.select([alive_fd], [], [], 0)[0]:
        return False
    end = os.waitid(os.P_PID, spawner_pid, os.WEXITED | os.WNOWAIT)
    return end is not None and (end.si_code, end.si_status) == (os.CLD_EXITED, RELEASED)


def _lease_ended(poll: select.poll, lease_fd: int) -> bool:
    """Wait for the end of the lease, or for another event of `poll`. Return which came first."""
    os.set_inheritable(lease_fd, False)
    poll.register(lease_fd, select.POLLIN)
    until = math.inf
    while True:
        left_s = until - time.clock_gettime(time.CLOCK_BOOTTIME)
        # The timeout uses a clock that stops while the machine sleeps.
        events = poll.poll(None if left_s == math.inf else max(0.0, min(left_s, LOOK_S)) * 1000)
        if any(fd != lease_fd for fd, _ in events):
            return False
        if events:
            data = os.read(lease_fd, INSTANT.size * 1024)
            if not data:  # the launcher is gone, which the socket reports too
                poll.unregister(lease_fd)
            else:
                (until,) = INSTANT.unpack(data[-INSTANT.size :])
        elif time.clock_gettime(time.CLOCK_BOOTTIME) >= until:
            return True


if __name__ == "__main__":
    main()
