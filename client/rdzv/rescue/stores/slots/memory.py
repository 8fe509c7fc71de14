"""The memory that is left on this node. Slots count against the cgroup, and the kernel kills for them."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from rendezvousd.common.text_files import read_or_empty

# By the controllers in /proc/self/cgroup: the mount, the limit, the usage, and the prefix in memory.stat.
_VERSIONS = {
    "": ("sys/fs/cgroup", "memory.max", "memory.current", ""),
    "memory": ("sys/fs/cgroup/memory", "memory.limit_in_bytes", "memory.usage_in_bytes", "total_"),
}
_UNLIMITED = 1 << 62


def free_bytes(root: Path = Path("/")) -> int | None:
    """Return the least of what the host and each cgroup above this process have left. None: it is not known."""
    return min((free for free, _ in _limits(root)), default=None)


def free_or_shared_bytes(root: Path = Path("/")) -> int | None:
    """The same with all shared memory. This number stays when slots are filled or freed."""
    return min(map(sum, _limits(root)), default=None)


def _limits(root: Path) -> Iterator[tuple[int, int]]:
    """Yield the free and the shared memory of the host and of each cgroup with a limit."""
    host = dict(re.findall(r"^(MemAvailable|Shmem): +(\d+) kB", read_or_empty(root / "proc/meminfo"), re.MULTILINE))
    if "MemAvailable" in host:
        yield 1024 * int(host["MemAvailable"]), 1024 * int(host.get("Shmem", 0))
    for controllers, path in re.findall(r"^\d+:([^:]*):/(.*)$", read_or_empty(root / "proc/self/cgroup"), re.MULTILINE):
        if (version := _VERSIONS.get("memory" if "memory" in controllers.split(",") else controllers)) is None:
            continue
        mount, limit, usage, prefix = version
        for level in (Path(path), *Path(path).parents):  # a container's own cgroup is the top of its mount
            folder = root / mount / level
            with suppress(ValueError):  # there is no limit
                if (allowed := int(read_or_empty(folder / limit))) < _UNLIMITED:
                    counts = dict(
                        re.findall(rf"^{prefix}(\w+) (\d+)$", read_or_empty(folder / "memory.stat"), re.MULTILINE)
                    )
                    cached = sum(int(counts.get(it, 0)) for it in ("active_file", "inactive_file"))  # it can be dropped
                    yield max(0, allowed - int(read_or_empty(folder / usage)) + cached), int(counts.get("shmem", 0))
