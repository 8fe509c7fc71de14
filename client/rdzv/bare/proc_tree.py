"""Processes and their trees, read from /proc."""

from __future__ import annotations

import os

TYPE_CHECKING = False  # as in typing, which costs milliseconds to import
if TYPE_CHECKING:
    from collections.abc import Collection

Families = dict[int, list[int]]


def is_visible() -> bool:
    """Return whether /proc belongs to the PID namespace of this process. The pids of another namespace mean other
    processes here, so nothing is read from it."""
    try:
        return os.readlink("/proc/self") == str(os.getpid())
    except OSError:
        return False


def idle_s() -> float:
    """Return for how long the processors of the host have had nothing to do, in sum. 0: unknown."""
    try:
        with open("/proc/stat", "rb") as file:
            return sum(map(int, file.readline().split()[4:6])) / os.sysconf("SC_CLK_TCK")  # idle, and waiting for I/O
    except OSError:
        return 0.0


def children(pid: int) -> list[int]:
    """Return the pids of the direct children of a single-threaded process, including zombies. A child that ends during
    the call may hide others, so an empty result is only final if none has ended since."""
    if not is_visible():
        return []
    try:
        with open(f"/proc/{pid}/task/{pid}/children", "rb") as file:
            return [int(word) for word in file.read().split()]
    except FileNotFoundError:  # a kernel without CONFIG_PROC_CHILDREN, or no such process
        return families().get(pid, [])


def descendants(root: int, without: Collection[int] = (), among: Families | None = None) -> list[int]:
    """Return the pids of all processes below `root`, including zombies, each after its own descendants. `without`:
    leave out these processes and their descendants. `among`: a result of `families` that several calls share."""
    among = families() if among is None else among
    found: list[int] = []
    level = [root]
    seen = {root, *without}  # pids may be reused during the scan, so there may be a cycle
    while level:
        level = [child for parent in level for child in among.get(parent, ()) if child not in seen]
        seen.update(level)
        found += level
    found.reverse()
    return found


def is_dead(pid: int) -> bool:
    """Return whether the process has ended, reaped or not."""
    if not (fields := stat(pid)):
        return True
    # A process whose main thread has ended looks like a zombie while its other threads run.
    state, threads = fields[0], int(fields[17])
    return state in (b"Z", b"X") and threads < 2


def process_state(pid: int) -> str:
    """Return the letter for the state of a process, as `ps` shows it; empty if it is gone."""
    return fields[0].decode() if (fields := stat(pid)) else ""


def started(pid: int) -> int:
    """Return when the process was started, in clock ticks since the host's start; 0 if it is gone. It tells apart
    processes that have one pid after the other."""
    return int(fields[19]) if (fields := stat(pid)) else 0


def cpu_s(pid: int) -> float:
    """Return the CPU time of all threads of a process; 0 if it is gone."""
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK") if (fields := stat(pid)) else 0.0


def page_faults(pid: int) -> int:
    """Return how many pages the process has touched for the first time; 0 if it is gone."""
    return int(fields[7]) + int(fields[9]) if (fields := stat(pid)) else 0


def name(pid: int) -> str:
    """Return the kernel's name of the program; empty if the process is gone."""
    try:
        with open(f"/proc/{pid}/comm", "rb") as file:
            return file.read().strip().decode("utf-8", "replace")
    except OSError:
        return ""


def families() -> Families:
    """Return parent pid → pids of its children. One pass over /proc takes about 20 us per process."""
    found: Families = {}
    for name in os.listdir("/proc") if is_visible() else ():
        if name.isdecimal() and (fields := stat(int(name))):
            found.setdefault(int(fields[1]), []).append(int(name))
    return found


def stat(task: int | str) -> list[bytes]:
    """Return the fields of /proc/TASK/stat from the state on; none if it is gone. The field before the state is the
    program's name in parentheses, which may contain parentheses itself."""
    try:
        with open(f"/proc/{task}/stat", "rb") as file:
            return file.read().rpartition(b")")[2].split()
    except OSError:
        return []


def read_fields(path: str | os.PathLike[str]) -> dict[str, str]:
    """Return the values by name of a file such as /proc/PID/status or /proc/PID/io. Raises OSError."""
    with open(path, errors="replace") as file:
        return {name: value.strip() for name, _, value in (line.partition(":") for line in file)}


def status(pid: int, proc: str = "/proc") -> dict[str, str]:
    """Return the fields of /proc/PID/status; none if the process is gone."""
    try:
        return read_fields(f"{proc}/{pid}/status")
    except OSError:
        return {}


def catches(pid: int, number: int) -> bool:
    """Return whether a process has a handler for this signal."""
    return bool(int(status(pid).get("SigCgt", "0"), 16) >> (number - 1) & 1)
