"""The processes of a wrapped command that are not ours: those in the background, and workers of another launcher."""

from __future__ import annotations

import os
from contextlib import suppress

from rdzv.bare import proc_tree
from rdzv.bare.wrapped import variables

_OF_WORKERS = ("TORCHELASTIC_RUN_ID", "CROSS_RANK")  # torch's and DeepSpeed's; scripts set LOCAL_RANK themselves


def children() -> set[int]:
    """Return the living children of the wrapper. It adopts the processes that the command leaves in the background."""
    return {pid for pid in proc_tree.children(os.getpid()) if not proc_tree.is_dead(pid)}


def named(pids: set[int]) -> str:
    return ", ".join(f"{proc_tree.name(pid)} (pid {pid})" for pid in sorted(pids))


def foreign_worker() -> dict[str, str] | None:
    """Return the environment of a worker that another launcher has started. Ours do not inherit the settings."""
    for environ in map(_environ, proc_tree.descendants(os.getpid())):
        is_worker = any(environ.get(it) not in (None, os.environ.get(it)) for it in _OF_WORKERS)
        if is_worker and variables.SETTINGS in environ:
            return environ
    return None


def _environ(pid: int) -> dict[str, str]:
    import psutil  # not at the command's start

    with suppress(OSError, psutil.Error):  # it has ended, or belongs to another user
        return dict(psutil.Process(pid).environ())
    return {}
