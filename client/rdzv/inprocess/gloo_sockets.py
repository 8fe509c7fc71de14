"""End the collectives of gloo in this process, which has no function for it: shut down their connections.

Every thread of gloo that moves data sleeps in epoll_wait. The kernel shows the epoll descriptor of this call, and the
sockets that it watches. So exactly gloo's own sockets are found, also those that appear later, and no socket of the
script. Listening sockets are left alone: gloo ends the process if accept() fails.
"""

from __future__ import annotations

import os
import re
import socket
import stat
import time
from collections.abc import Iterable, Iterator

from rdzv.compat import native
from rendezvousd.common.text_files import read_or_empty

LOOP = "gloo_tcp_loop"  # the name of these threads
# Old versions of torch do not name them. They ask epoll_wait for at most 64 events within 10 ms.
_EVENTS_AND_MS = ["0x40", "0xa"]
_TASKS = "/proc/self/task"
_WATCHED = re.compile(r"^tfd:\s*(\d+) .*\bino:([0-9a-f]+)", re.MULTILINE)
_READS = 3  # a thread that runs at this moment shows no system call
_VISIBLE_S, _PAUSE_S = 1.0, 0.001  # on a busy machine it may take this long to see one asleep


Socket = tuple[int, int]  # descriptor and inode; a descriptor may be reused at any time


def shut_down(known: Iterable[Socket] = ()) -> int:
    """Shut down all connections of gloo, and return their number. `known` is used if they are not visible. One call can
    miss a thread that runs, so repeat it until the collective has ended."""
    return sum(shut(descriptor, inode) for descriptor, inode in _found() or set(known))


def open_sockets(to_port: int | None = None) -> set[Socket]:
    """Return all sockets of this process, or only those that are connected to this TCP port."""
    found = set()
    for name in os.listdir("/proc/self/fd"):
        try:
            status = os.stat(f"/proc/self/fd/{name}")
        except OSError:
            continue  # closed meanwhile, like the descriptor of the listing itself
        if stat.S_ISSOCK(status.st_mode) and (to_port is None or native.peer_port(int(name)) == to_port):
            found.add((int(name), status.st_ino))
    return found


def are_visible() -> bool:
    """Return whether gloo's sockets can be found. There must be a process group. Some sandboxes hide system calls."""
    until = time.monotonic() + _VISIBLE_S
    while not _found():
        if not read_or_empty("/proc/thread-self/syscall") or time.monotonic() >= until:
            return False
        time.sleep(_PAUSE_S)
    return True


def _found() -> set[Socket]:
    return {pair for call in _calls_of_loops() for pair in _watched(call)}


def _calls_of_loops() -> list[list[str]]:
    """Return the system calls in which gloo's threads are: a number and its arguments."""
    tasks = os.listdir(_TASKS)
    if named := [task for task in tasks if read_or_empty(f"{_TASKS}/{task}/comm").strip() == LOOP]:
        return [_call(task) for task in named]
    return [call for call in map(_call, tasks) if call[3:5] == _EVENTS_AND_MS]


def _call(task: str) -> list[str]:
    for _ in range(_READS):
        call = read_or_empty(f"{_TASKS}/{task}/syscall").split()
        if len(call) > 1:  # otherwise it says "running"
            return call
    return []


def _watched(call: list[str]) -> Iterator[Socket]:
    """Yield the sockets that a thread in this call of epoll_wait waits for."""
    if call:
        watched = read_or_empty(f"/proc/self/fdinfo/{int(call[1], 16)}")
        yield from ((int(found[1]), int(found[2], 16)) for found in _WATCHED.finditer(watched))


def shut(descriptor: int, inode: int) -> bool:
    """Shut down a connection, if the descriptor still belongs to it."""
    try:
        copy = os.dup(descriptor)  # gloo may close its own at any moment, and its number may get another owner
    except OSError:
        return False
    status = os.fstat(copy)
    if status.st_ino != inode or not stat.S_ISSOCK(status.st_mode):
        os.close(copy)
        return False
    with socket.socket(fileno=copy) as connection:
        if connection.family not in (socket.AF_INET, socket.AF_INET6):
            return False
        if connection.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
            return False
        try:
            connection.shutdown(socket.SHUT_RDWR)
        except OSError:  # it is not connected, or no longer
            return False
    return True
