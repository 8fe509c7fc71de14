"""The memory that is left on this node. Slots count against the cgroup, and the kernel kills for them."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

from rendezvousd.common.cgroups import Cgroup, cgroups
from rendezvousd.common.text_files import read_kernel_file

# By the version of a cgroup: the limit, the usage, and the prefix in memory.stat.
_NAMES = {1: ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_"), 2: ("memory.max", "memory.current", "")}
_UNLIMITED = 1 << 62


def free_bytes(root: Path = Path("/")) -> int | None:
    """Return the least of what the host and each cgroup above this process have left. None: it is not known."""
    return min((free for free, _ in _limits(root)), default=None)


def free_or_shared_bytes(root: Path = Path("/")) -> int | None:
    """The same with all shared memory. This number stays when slots are filled or freed."""
    return min(map(sum, _limits(root)), default=None)


def is_killed_as_group(root: Path = Path("/")) -> bool:
    """Return whether the kernel kills this whole container or job step if it chooses one of its processes."""
    return any(cgroup.read("memory.oom.group") == "1" for cgroup in cgroups("memory", root))


def limit_bytes(root: Path | str = "/") -> int:
    """Return the least of the host's memory and the limits of the cgroups above this process. 0: unknown. Blocks."""
    limits = [_meminfo(f"{root}/proc/meminfo").get("MemTotal", 0), *map(_limit_of, cgroups("memory", root))]
    return min(filter(None, limits), default=0)


def _limit_of(cgroup: Cgroup) -> int | None:
    name, _, _ = _NAMES[cgroup.version]
    text = cgroup.read(name)
    return int(text) if text.isdecimal() and int(text) < _UNLIMITED else None


def _limits(root: Path) -> Iterator[tuple[int, int]]:
    """Yield the free and the shared memory of the host and of each cgroup with a limit."""
    host = _meminfo(f"{root}/proc/meminfo")
    if "MemAvailable" in host:
        on_devices = _free_on_devices(root, host.get("MemTotal", 0))
        yield max(0, host["MemAvailable"] - on_devices), host.get("Shmem", 0)
    for cgroup in cgroups("memory", root):
        _, usage_name, prefix = _NAMES[cgroup.version]
        if (limit := _limit_of(cgroup)) is not None and (usage := cgroup.read(usage_name)).isdecimal():
            counts = dict(re.findall(rf"^{prefix}(\w+) (\d+)$", cgroup.read("memory.stat"), re.MULTILINE))
            cached = sum(int(counts.get(name, 0)) for name in ("active_file", "inactive_file"))  # it can be dropped
            yield max(0, limit - int(usage) + cached), int(counts.get("shmem", 0))


def _free_on_devices(root: Path, total: int) -> int:
    """Return the free bytes of NUMA nodes without CPUs, if the host's `total` includes them.

    On GH200 and GB200, these nodes are the memory of the GPUs. A container may report only its own share as the total.
    """
    folder = f"{root}/sys/devices/system/node"
    if read_kernel_file(f"{folder}/has_memory") == read_kernel_file(f"{folder}/has_cpu"):
        return 0
    free = beside_cpus = 0
    for node in Path(folder).glob("node[0-9]*"):
        counts = _meminfo(node / "meminfo")
        if read_kernel_file(node / "cpulist").strip():
            beside_cpus += counts.get("MemTotal", 0)
        else:
            free += counts.get("MemFree", 0)
    return free if 0 < beside_cpus < total else 0


def _meminfo(path: Path | str) -> dict[str, int]:
    """Return the bytes of the fields that this module uses."""
    return {name: 1024 * int(size) for name, size in re.findall(r"\b(Mem\w+|Shmem): +(\d+) kB", read_kernel_file(path))}
