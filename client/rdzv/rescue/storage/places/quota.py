"""The room on a disk, within the user's quota if the system shows one. All calls may hang in a file system.

The quota of a project or a directory, as on XFS and CephFS, already shows as the size of the disk.
"""

from __future__ import annotations

import errno
import os
import re
import shutil
import subprocess
import tempfile
import time
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple

from rdzv.compat import native
from rdzv.compat.swallowed import suppress
from rendezvousd.common import folder_tree

REPLY_S = 2.0
FRESH_S = 10.0  # a program's answer counts for this long, because it asks a server that all users share
ABSENT_S = 600.0  # the same if it has shown no quota
LATE_S = 60.0  # without a question after one that has timed out
PROBE_BYTES = 4 << 20
_OF_TORCH_SAVE = "inline_container.cc"  # in its errors, which do not say why a write has failed
# The file system, and then the same four columns for KiB and for files. `quota` leaves an unused grace empty.
_ROW = re.compile(
    r"^ *\S*/\S*\s+(?P<used>\d+)\*? +(?P<soft>\d+) +(?P<hard>\d+) +(?:(?P<grace>\S*[^\d\s*]\S*) +)?"
    r"\d+\*? +\d+ +\d+(?: +\S+)? *$",
    re.MULTILINE,
)
_GRACE_LEFT = re.compile(r"\d")  # as in 6d23h, 6days or 13:20, and unlike -, none or expired


class Quota(NamedTuple):
    limit_bytes: int
    used_bytes: int


class _Answer(NamedTuple):
    quota: Quota | None
    stale_at: float
    is_late: bool  # the server has not replied, so `quota` is an earlier one


_answers: dict[Path, _Answer] = {}


def free_bytes(folder: Path, *, may_be_stale: bool = False) -> int:
    """Return how much this user can still write to a folder. Raises OSError."""
    free = shutil.disk_usage(folder).free
    quota = _quota_of(folder, may_be_stale=may_be_stale)
    return free if quota is None else min(free, max(0, quota.limit_bytes - quota.used_bytes))


def may_explain(error_text: str) -> bool:
    """Return whether `explains` can be true. This needs no file system."""
    return _OF_TORCH_SAVE in error_text or os.strerror(errno.EDQUOT) in error_text


def explains(error_text: str, folder: Path) -> bool:
    """Return whether a worker with this last output has failed at the quota."""
    if _OF_TORCH_SAVE not in error_text:
        return may_explain(error_text)
    try:
        with tempfile.TemporaryFile(dir=folder) as file:
            file.write(os.urandom(PROBE_BYTES))  # zeros may be compressed
            os.fsync(file.fileno())
    except OSError as error:
        return error.errno == errno.EDQUOT
    return False


def _quota_of(folder: Path, *, may_be_stale: bool) -> Quota | None:
    command = _command_for(folder)
    if not command:
        return _within(*native.user_quota(folder))
    last = _answers.get(folder)
    if last is not None and time.monotonic() < last.stale_at and (may_be_stale or last.quota is None or last.is_late):
        return last.quota
    quota = None if last is None else last.quota
    is_late = True
    with suppress(OSError, subprocess.TimeoutExpired):
        quota = _ask(command)
        is_late = False
    valid_s = LATE_S if is_late else FRESH_S
    _answers[folder] = _Answer(quota, time.monotonic() + (ABSENT_S if quota is None else valid_s), is_late)
    return quota


@lru_cache
def _command_for(folder: Path) -> tuple[str, ...]:
    """Return the program that asks a file server. Empty: the kernel knows the quota, if there is one."""
    kind = folder_tree.file_system(str(folder))
    if kind == "lustre":
        return "lfs", "quota", "-q", "-u", str(os.geteuid()), str(folder)
    if kind in ("nfs", "nfs4"):
        real = folder.resolve()
        mount = next(filter(os.path.ismount, (real, *real.parents)))
        return "quota", "--user", "--verbose", "--no-wrap", "--filesystem-list", str(mount)
    return ()


def _ask(command: tuple[str, ...]) -> Quota | None:
    """The exit code does not count, because it also reports an exceeded quota."""
    reply = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, timeout=REPLY_S, check=False)
    row = _ROW.search(reply.stdout.decode(errors="replace").expandtabs())
    if row is None:  # also with numbers in brackets, which lack the servers that have not replied
        return None
    soft_kib = 0 if _GRACE_LEFT.match(row["grace"] or "") else int(row["soft"])
    return _within(1024 * int(row["used"]), 1024 * soft_kib, 1024 * int(row["hard"]))


def _within(used_bytes: int, soft_bytes: int, hard_bytes: int) -> Quota | None:
    """A soft limit counts, so that our files begin no grace period. 0 stands for no limit, or for one in its grace."""
    limits = [limit for limit in (soft_bytes, hard_bytes) if limit]
    return Quota(min(limits), used_bytes) if limits else None
