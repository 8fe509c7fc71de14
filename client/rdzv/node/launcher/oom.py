"""Detect whether the kernel has killed processes for lack of memory, from its counters."""

from __future__ import annotations

import re
from collections.abc import Sequence

from rendezvousd.common.cgroups import cgroups
from rendezvousd.common.text_files import read_or_empty

_ROOT = "/"
_COUNTERS = {1: "memory.oom_control", 2: "memory.events"}  # by the version of a cgroup


def oom_kills(root: str = _ROOT) -> tuple[int, ...]:
    """Return the kernel's OOM kill counts for the cgroup of this process. If there are none, return the count of the
    host, which includes other processes. Blocks. `root`: the folder with /proc and /sys."""
    for cgroup in cgroups("memory", root):
        if (count := _count(cgroup.read(_COUNTERS[cgroup.version]))) is not None:
            return (count,)
    return (_count(read_or_empty(f"{root}/proc/vmstat")) or 0,)


def moved(before: Sequence[int], after: Sequence[int]) -> bool:
    """Return whether the OOM killer was active between the two counts."""
    return any(new > old for old, new in zip(before, after, strict=False))


def _count(text: str) -> int | None:
    found = re.search(r"^oom_kill (\d{1,18})$", text, re.MULTILINE)
    return int(found[1]) if found else None
