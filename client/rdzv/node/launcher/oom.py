"""Detect whether the kernel has killed processes for lack of memory, from its counters."""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from pathlib import Path

from rdzv.compat.swallowed import log_swallowed

_ROOT = "/"


def oom_kills(root: str = _ROOT) -> tuple[int, ...]:
    """Return the kernel's OOM kill counts for the cgroup of this process. If there are none, return the count of the
    host, which includes other processes. Blocks. `root`: the folder with /proc and /sys."""
    counts = tuple(count for path in _cgroup_files(root) if (count := _count(path)) is not None)
    return counts or (_count(os.path.join(root, "proc/vmstat")) or 0,)


def moved(before: Sequence[int], after: Sequence[int]) -> bool:
    """Return whether the OOM killer was active between the two counts."""
    return any(new > old for old, new in zip(before, after, strict=False))


def limit_bytes(root: str = _ROOT) -> int:
    """Return the least of the host's memory and the limits of the cgroups above this process. 0: unknown. Blocks."""
    total = re.search(r"^MemTotal: +(\d+) kB", _read(os.path.join(root, "proc/meminfo")), re.MULTILINE)
    limits = [int(total[1]) << 10] if total else []
    top = Path(root, "sys/fs/cgroup")
    folders = [folder for file in _cgroup_files(root) for folder in Path(file).parents if folder.is_relative_to(top)]
    texts = (_read(f"{folder}/{name}") for folder in folders for name in ("memory.max", "memory.limit_in_bytes"))
    limits += [int(text) for text in texts if text.strip().isdecimal()]
    return min(limits, default=0)


def _cgroup_files(root: str) -> list[str]:
    """Return where a cgroup's counters are, for versions 2 and 1. In a container, the path of the process may be the
    host's path while the mount is the container's. Then the cgroup is the top of the mount."""
    files = []
    for line in _read(os.path.join(root, "proc/self/cgroup")).splitlines():
        _, colon, rest = line.partition(":")
        controllers, second_colon, path = rest.partition(":")
        if not colon or not second_colon:
            continue
        if not controllers:
            mount, name = "sys/fs/cgroup", "memory.events"
        elif "memory" in controllers.split(","):
            mount, name = "sys/fs/cgroup/memory", "memory.oom_control"
        else:
            continue
        mount = os.path.join(root, mount)
        own = os.path.join(mount, path.lstrip("/"), name)
        files.append(own if os.path.exists(own) else os.path.join(mount, name))
    return files


def _count(path: str) -> int | None:
    found = re.search(r"^oom_kill (\d{1,18})$", _read(path), re.MULTILINE)
    return int(found[1]) if found else None


def _read(path: str) -> str:
    try:
        with open(path, encoding="ascii", errors="replace") as file:
            return file.read(1 << 20)
    except OSError:
        log_swallowed()
        return ""
