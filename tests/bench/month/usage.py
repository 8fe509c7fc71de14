"""Samples the memory, the descriptors and the disk of our processes."""

import collections
import contextlib
import os
from pathlib import Path

import psutil

MB = 1e6
_ROLES = ("zygote", "keeper", "mover", "scribe", "store_server", "rdzvrun", "rendezvousd")  # as in their commands
_OF_THE_PROGRAM = {"out", "hf", "logs"}  # on a host's disk. The logs have its lines, as under torchrun


def sample(head, node):
    """Return what the daemon and one node use now, by names such as "mover: descriptors"."""
    usage = collections.Counter()
    slots = {}
    for process in head.processes() + node.processes():
        with contextlib.suppress(psutil.NoSuchProcess, FileNotFoundError):
            role = _role(process)
            memory = process.memory_info()
            # A worker's shared pages are its slots, which count below, and its libraries.
            usage[f"{role}: MB"] += (memory.rss - (memory.shared if role == "worker" else 0)) / MB
            usage[f"{role}: descriptors"] += process.num_fds()
            usage[f"{role}: threads"] += process.num_threads()
            slots |= _files_in_memory(process)
    # The descriptors show the number of slots, which is fixed. A rank fills the last ones only when it needs them.
    usage["largest slot: MB"] = max(slots.values(), default=0) / MB
    sizes = _file_sizes(head) + _file_sizes(node)
    usage["disk: MB"] = sum(sizes) / MB
    usage["disk: files"] = len(sizes)
    return usage


def _role(process):
    if "RANK" in process.environ():
        return "worker"
    names = " ".join(os.path.basename(word) for word in process.cmdline()[:6])
    return next((role for role in _ROLES if role in names), "other")


def _files_in_memory(process):
    """Return the bytes of each, by its inode."""
    sizes = {}
    for link in Path(f"/proc/{process.pid}/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            if os.readlink(link).startswith("/memfd:"):
                status = link.stat()
                sizes[status.st_ino] = status.st_blocks * 512
    return sizes


def _file_sizes(host):
    sizes = []
    for parent, folders, files in os.walk(host.disk):
        if parent == str(host.disk):
            folders[:] = set(folders) - _OF_THE_PROGRAM
        for name in files + folders:
            with contextlib.suppress(FileNotFoundError):
                sizes.append(os.lstat(os.path.join(parent, name)).st_size)
    return sizes
