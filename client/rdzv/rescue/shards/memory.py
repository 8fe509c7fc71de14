"""The memory that is left on this node. Slots count against the cgroup, and the kernel kills for them."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

# By the controllers in /proc/self/cgroup: the mount, the limit, the usage, and the page cache that can be dropped.
_VERSIONS = {
    "": ("sys/fs/cgroup", "memory.max", "memory.current", "(?:in)?active_file"),
    "memory": ("sys/fs/cgroup/memory", "memory.limit_in_bytes", "memory.usage_in_bytes", "total_(?:in)?active_file"),
}


def free_bytes(root: Path = Path("/")) -> int | None:
    """Return the least of what the host and each cgroup above this process have left. None: it is not known."""
    host = [
        1024 * int(it) for it in re.findall(r"^MemAvailable: +(\d+) kB", _read(root / "proc/meminfo"), re.MULTILINE)
    ]
    return min([*host, *_left_in_cgroups(root)], default=None)


def _left_in_cgroups(root: Path) -> Iterator[int]:
    for controllers, path in re.findall(r"^\d+:([^:]*):/(.*)$", _read(root / "proc/self/cgroup"), re.MULTILINE):
        if (version := _VERSIONS.get("memory" if "memory" in controllers.split(",") else controllers)) is None:
            continue
        mount, limit, usage, cache = version
        for level in (Path(path), *Path(path).parents):  # a container's own cgroup is the top of its mount
            folder = root / mount / level
            cached = sum(map(int, re.findall(rf"^{cache} (\d+)$", _read(folder / "memory.stat"), re.MULTILINE)))
            with suppress(ValueError):  # there is no limit
                yield max(0, int(_read(folder / limit)) - int(_read(folder / usage)) + cached)


def _read(path: Path) -> str:
    try:
        return path.read_text(errors="replace")
    except OSError:
        return ""
