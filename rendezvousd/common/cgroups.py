"""The cgroups of this process, in both versions."""

from __future__ import annotations

import re
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple

from rendezvousd.common.text_files import read_kernel_file


class Cgroup(NamedTuple):
    folder: str
    version: int

    def read(self, name: str) -> str:
        """Return the text of one of its files. Empty: it has no such file."""
        return read_kernel_file(f"{self.folder}/{name}").strip()


def cgroups(controller: str, root: Path | str) -> list[Cgroup]:
    """Return the cgroups that may limit this process, its own first. `root`: the folder with /proc and /sys.

    Not all of them exist. A container may see the host's path, while its own cgroup is the top of the mount.
    """
    return _cgroups(controller, root, read_kernel_file(f"{root}/proc/self/cgroup"))


@lru_cache(maxsize=2)
def _cgroups(controller: str, root: Path | str, memberships: str) -> list[Cgroup]:
    found = []
    for controllers, path in re.findall(r"^\d+:([^:]*):/(.*)$", memberships, re.MULTILINE):
        if not controllers or controller in controllers.split(","):
            mount, version = (f"sys/fs/cgroup/{controller}", 1) if controllers else ("sys/fs/cgroup", 2)
            found += [Cgroup(str(Path(root, mount, level)), version) for level in (path, *Path(path).parents)]
    return found
