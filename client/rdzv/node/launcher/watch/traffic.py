"""Count the bytes that a worker's training reads and writes in a pause, from /proc. All functions block.

The training is its thread, its loaders, and the threads and processes that have begun in this pause, such as those of
an upload. Of the worker's other threads only reads from storage count: they may load data, but a logger only writes.
/proc does not count `send` and `recv`, so the TCP connections of those processes are added. Those of the worker itself
cannot be assigned to a thread, so they count only on request, and only if they carry more than a logger does.
"""

from __future__ import annotations

import os
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from rdzv.bare import proc_tree
from rdzv.compat.swallowed import suppress
from rendezvousd.common import tcp_sockets

LOADER_NAME = "pt_data_worker"
UPLOAD_BYTES = 8 << 10  # on one connection between two looks
PAGE_INS = 2  # any thread reads from storage once or twice when it runs a library's code for the first time


class Counts(NamedTuple):
    """The bytes of one thread or process."""

    in_calls: int  # it grows when a read or write returns
    from_storage: int  # these two also grow during a long call, and with mapped files
    to_storage: int


class Traffic:
    """Follows one worker through one pause."""

    def __init__(self, pid: int, thread: int, stack_path: str, paused_s: float, *, own_tcp: bool = False) -> None:
        """`thread`: the id of the training thread in the worker's namespace; 0: the main one. `stack_path`: the file to
        which the worker writes its stack on our signal. `paused_s`: the time since the pause began. `own_tcp`: the
        connections of the worker itself count too."""
        self._own_tcp = own_tcp
        self._pid = pid
        self._thread = thread
        self._stack_path = stack_path
        self._began_tick = (time.clock_gettime(time.CLOCK_BOOTTIME) - paused_s) * os.sysconf("SC_CLK_TCK")
        self._last: dict[int, Counts] = {}  # by thread
        self._reads: Counter[int] = Counter()  # by thread: the calls that have found new reads from storage
        self._carried: dict[int, int] = {}  # by socket
        self._stack_bytes = 0
        self._total = 0

    def moved_bytes(self, among: proc_tree.Families | None = None) -> int:
        """Return a number that exceeds all earlier results if the training has read or written since."""
        children = [it for it in proc_tree.descendants(self._pid, among=among) if self._belongs(it)]
        self._total += self._newly_carried(children)
        found = list(self._counts(children))
        earlier_stack_bytes = self._stack_bytes
        with suppress(OSError):
            self._stack_bytes = os.path.getsize(self._stack_path)
        for thread, counts, trains in found:
            before = self._last.get(thread, counts)
            self._last[thread] = counts
            self._reads[thread] += counts.from_storage > before.from_storage
            if self._reads[thread] > PAGE_INS:
                self._total += counts.from_storage - before.from_storage
            if trains:
                self._total += counts.in_calls - before.in_calls
            if trains and self._stack_bytes == earlier_stack_bytes:  # whole pages, so the stack cannot be subtracted
                self._total += counts.to_storage - before.to_storage
        return self._total - self._stack_bytes

    def _counts(self, children: list[int]) -> Iterator[tuple[int, Counts, bool]]:
        """Yield each thread or process with its counts, and whether it belongs to the training."""
        for task in _tasks(self._pid):
            with suppress(OSError):  # it has ended
                thread = int(task.name)
                yield thread, _read(task), self._is_followed(task) or self._is_new(thread)
        for child in children:
            with suppress(OSError):
                yield child, _read(Path(f"/proc/{child}")), True

    def _is_followed(self, task: Path) -> bool:
        return _inner_id(task) == self._thread if self._thread else int(task.name) == self._pid

    def _belongs(self, child: int) -> bool:
        """Return whether a process belongs to the training."""
        return self._is_new(child) or self._is_loader(child)

    def _newly_carried(self, children: list[int]) -> int:
        """Return the bytes of their connections since the last call. Inherited ones belong to the worker."""
        sockets = {inode for child in children for inode in tcp_sockets.sockets_of(child)}
        own = tcp_sockets.sockets_of(self._pid)
        before = self._carried
        self._carried = tcp_sockets.carried_by(sockets | own if self._own_tcp else sockets - own)
        gains = {inode: count - before.get(inode, count) for inode, count in self._carried.items()}
        return sum(gain for inode, gain in gains.items() if inode not in own or gain >= UPLOAD_BYTES)

    def _is_new(self, thread: int) -> bool:
        return proc_tree.started(thread) >= int(self._began_tick)

    def _is_loader(self, child: int) -> bool:
        """Return whether a process is a DataLoader's, or another fork of the worker, such as that of a pool."""
        import psutil  # not at the launcher's start

        if proc_tree.name(child) == LOADER_NAME:
            return True
        with suppress(OSError, psutil.Error):  # it has ended
            return bool(psutil.Process(child).cmdline() == psutil.Process(self._pid).cmdline())
        return False


def _tasks(pid: int) -> list[Path]:
    with suppress(OSError):
        return list(Path(f"/proc/{pid}/task").iterdir())
    return []


def _inner_id(task: Path) -> int:
    return int(proc_tree.read_fields(task / "status").get("NSpid", task.name).split()[-1])


def _read(task: Path) -> Counts:
    found = Counter({name: int(count) for name, count in proc_tree.read_fields(task / "io").items()})
    return Counts(found["rchar"] + found["wchar"], found["read_bytes"], found["write_bytes"])
