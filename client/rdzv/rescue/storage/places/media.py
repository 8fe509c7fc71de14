"""What kind of storage a folder is on. All calls may hang in a file system."""

from __future__ import annotations

import shutil
from functools import lru_cache
from pathlib import Path

from rdzv.rescue.storage.core.retention import Medium
from rendezvousd.common import folder_tree

MORE_NETWORKS = (
    "cifs",
    "smb3",
    "panfs",
    "fuse.ceph-fuse",
    "fuse.daos",
    "fuse.gcsfuse",
    "fuse.glusterfs",
    "fuse.juicefs",
)
SCRATCH = ("tmpfs", "ramfs", "devtmpfs", "rootfs", "overlay", "fuse.fuse-overlayfs", "aufs")


@lru_cache
def medium_of(path: str) -> Medium:
    kind = folder_tree.file_system(path)
    if kind in (*folder_tree.SHARED, *MORE_NETWORKS):
        return Medium.NETWORK
    return Medium.SCRATCH if kind in SCRATCH else Medium.DISK


def existing_folder(path: str) -> Path:
    """Return the nearest folder above a path. On a new host, the script has yet to make its own. Raises OSError."""
    return next(filter(Path.is_dir, Path(path).absolute().parents))


def size_of_disk(path: str) -> int:
    """Raises OSError."""
    return shutil.disk_usage(existing_folder(path)).total
