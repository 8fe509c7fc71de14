"""Limits that the launcher inherits: CPUs, threads, open files, locked memory, and a shell that swallows SIGTERM."""

from __future__ import annotations

import contextlib
import math
import os
import resource
import signal
from collections.abc import Iterator
from pathlib import Path

from rdzv.bare import proc_tree
from rdzv.node.schedulers import mpi, slurm
from rendezvousd.common.cgroups import cgroups
from rendezvousd.common.text_files import read_or_empty

FILES_WANTED = 65536  # not more, because some programs close each possible descriptor before they start a child
FILES_LOW = 1024
_SHELLS = ("sh", "bash", "dash", "ash", "zsh", "ksh")
CPUS_PER_WORKER = 3  # the training and the copy of a step both spin while they wait for a GPU, and data must load
OWN_TASKS, TASKS_PER_WORKER = 24, 4  # processes and threads of a launcher, and of an idle worker with torch
_ROOT = Path("/")


def raise_limits() -> None:
    """Raise the soft limits that workers inherit. They need a descriptor for each peer and shared tensor, and locked
    memory for InfiniBand."""
    _, lockable = resource.getrlimit(resource.RLIMIT_MEMLOCK)
    with contextlib.suppress(OSError, ValueError):
        resource.setrlimit(resource.RLIMIT_MEMLOCK, (lockable, lockable))
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with contextlib.suppress(OSError, ValueError):  # a sandbox may forbid it
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, min(hard, FILES_WANTED)), hard))


def warnings(workers: int, root: Path = _ROOT) -> list[str]:
    """Return a line for each limit that harms a node with this many workers. `root`: the folder with /proc and /sys."""
    lines = (_few_cpus(workers, root), _few_files(), _few_tasks(workers, root), swallowed_sigterm(root))
    return list(filter(None, lines))


def cpu_count(root: Path = _ROOT) -> int:
    """Return how many CPUs this process may use, by its affinity and the quotas of its cgroups."""
    return min([len(os.sched_getaffinity(0)), *map(math.ceil, _quotas(root))])


def _few_cpus(workers: int, root: Path) -> str:
    """A host that has no further CPUs gets no line, because no setting would help."""
    usable, of_host = cpu_count(root), os.cpu_count() or 1
    if usable >= min(workers, of_host):
        return ""
    share = f"{workers} workers share {usable} of this host's {of_host} CPUs"
    if usable < len(os.sched_getaffinity(0)):
        return f"{share}; a quota limits them: raise the container's CPU limit"
    advised = min(CPUS_PER_WORKER * workers, of_host)
    return f"{share}; their affinity limits them: give {slurm.with_cpus(advised)}, or {mpi.UNBOUND}"


def _quotas(root: Path) -> Iterator[float]:
    """Yield the CPU quota of each cgroup above this process."""
    for cgroup in cgroups("cpu", root):
        names = ("cpu.cfs_quota_us", "cpu.cfs_period_us") if cgroup.version == 1 else ("cpu.max",)
        words = [word for name in names for word in cgroup.read(name).split()]
        if len(words) == 2 and all(word.isdecimal() and int(word) for word in words):
            yield int(words[0]) / int(words[1])


def _few_tasks(workers: int, root: Path) -> str:
    needed = OWN_TASKS + TASKS_PER_WORKER * workers
    limits = {"ulimit -u": (resource.getrlimit(resource.RLIMIT_NPROC)[0], 0)} if os.geteuid() else {}
    for cgroup in cgroups("pids", root):
        most, used = cgroup.read("pids.max"), cgroup.read("pids.current")
        if most.isdecimal() and used.isdecimal():
            limits[f"{cgroup.folder}/pids.max"] = (int(most), int(used))
    for name, (limit, taken) in limits.items():
        if limit >= 0 and limit - taken < needed:
            return f"this node needs at least {needed} further processes and threads, and {name} is {limit}: raise it"
    return ""


def _few_files() -> str:
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft > FILES_LOW:
        return ""
    return f"a worker may open only {soft} files: raise ulimit -Hn, or give Docker --ulimit nofile={FILES_WANTED}"


def swallowed_sigterm(root: Path = _ROOT) -> str:
    """Return a line if only shells are above this process, and the first is process 1 without a trap. The kernel
    discards a SIGTERM that process 1 does not handle. An interactive shell handles or ignores it."""
    pid = os.getppid()
    while pid:
        status = proc_tree.status(pid, f"{root}/proc")
        if not _is_shell(root, pid):
            return ""
        if pid == 1:
            handled = int(status.get("SigCgt", "0"), 16) | int(status.get("SigIgn", "0"), 16)
            if handled >> (signal.SIGTERM - 1) & 1:
                return ""
            return (
                "a shell is process 1, and does not pass SIGTERM on; the workers cannot save before they are killed; "
                "write exec before this command, and any script above it"
            )
        pid = int(status.get("PPid", "0"))
    return ""


def _is_shell(root: Path, pid: int) -> bool:
    """The name of a process may be that of its script, but its first argument is the interpreter."""
    return os.path.basename(read_or_empty(root / f"proc/{pid}/cmdline").partition("\0")[0]) in _SHELLS
