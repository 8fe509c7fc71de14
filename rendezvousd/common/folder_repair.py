"""Protect a tree (folder_tree.py) from cleaners that remove old files. All functions block."""

from __future__ import annotations

import contextlib
import errno
import json
import os
import re
import secrets
import shutil
import time
import zlib
from pathlib import Path

from rendezvousd.common import folder_tree
from rendezvousd.common.folder_tree import FOLDERS, PRIVATE

LOOK_S = 0.1
SILENT_TTLS = 1.1  # a held baton that stays the same for this long has no leader
# The names that daemons and launchers make in each directory of a tree. Each begins with a count, except a call.
_NAMES = {
    "head": re.compile(r"(?P<count>[0-9]+)\.\w+\.[\w-]+\.(?:held(?P<ttl_ms>[0-9]+)|free|ended)"),
    "data": re.compile(r"(?P<count>[0-9]+)-[0-9a-f]+"),
    "hint": re.compile(r"(?P<count>[0-9]+),[0-9]+,.*"),
    "calls": re.compile(r"[0-9a-f]+-[0-9a-f]+"),
}


def refresh(tree: str) -> None:
    """Give the files of a tree and the folder's secret the present time. The times of `head` and `hint` themselves have
    a meaning, and the leader changes both anyway."""
    paths = [Path(tree), Path(tree, "format"), Path(folder_tree.secret_path(os.path.dirname(tree)))]
    for name in ("head", "data"):
        with contextlib.suppress(OSError):
            paths += Path(tree, name).iterdir()
    for path in (*paths, Path(tree, "data")):
        with contextlib.suppress(OSError):  # it was renamed or removed, or there is none
            os.utime(path, follow_symlinks=False)


def complete(tree: str, ttl_s: float) -> list[str]:
    """Add what a tree of this user lacks, and return its names. A tree with any other content stays as it is.
    `ttl_s`: how long a leader may answer after the loss of its baton. Raises FolderError.

    Rule "Damaged tree": If a tree has only our names, and no daemon can be leading, a new launcher or daemon adds what
    is missing. It removes no file.
    Why: A cleaner of scratch space takes old files while a job waits in the queue.
    Checked in tests/daemon/wire/test_folder_repair.py.
    """
    with folder_tree.explained(tree):
        if not os.path.isdir(tree):
            return []
        folder_tree.check_owner(tree)
        missing = _missing(tree)
        if not missing or not _has_only_our_names(tree):
            return []
        if "format" not in missing:
            folder_tree.identity(tree)  # a newer version may have other rules
        if not _add_baton(tree, ttl_s):
            _wait_for_no_leader(tree)
        for name in FOLDERS:
            with contextlib.suppress(FileExistsError):
                os.mkdir(os.path.join(tree, name), 0o700)
        if "format" in missing:
            folder_tree.link_new(os.path.dirname(tree), os.path.join(tree, "format"), folder_tree.new_format())
        folder_tree.sync_directory(tree)
    return missing


def _names(directory: str | Path) -> list[str]:
    try:
        return sorted(name for name in os.listdir(directory) if not name.startswith(".nfs"))  # those are being removed
    except FileNotFoundError:
        return []


def _missing(tree: str) -> list[str]:
    names = _names(tree)
    missing = [name for name in ("format", "data", "hint") if name not in names]
    # During a rename, one listing may lack the baton.
    has_baton = _names(Path(tree, "head")) or _names(Path(tree, "head"))
    return missing if has_baton else [*missing, "head"]


def _has_only_our_names(tree: str) -> bool:
    for name in set(_names(tree)) - {"format"}:
        path = Path(tree, name)
        if name not in _NAMES or path.is_symlink() or not path.is_dir():
            return False
        if not all(map(_NAMES[name].fullmatch, _names(path))):
            return False
    return True


def _add_baton(tree: str, ttl_s: float) -> bool:
    """Return whether this call has added a baton. The file server renames a directory onto `head` only if that is
    missing or empty, so a tree never gets a second one. It is held, because its last holder may still answer nodes."""
    counted = (_NAMES[kind].fullmatch(name) for kind in ("data", "hint") for name in _names(Path(tree, kind)))
    count = max((int(found["count"]) for found in counted if found), default=0) + 1
    baton = f"{count}.{secrets.token_hex(8)}.{_newest_state(Path(tree, 'data'))}.held{int(ttl_s * 1000) + 1}"
    new = os.path.join(os.path.dirname(tree), f"{PRIVATE}new-{secrets.token_hex(8)}")
    try:
        os.mkdir(new, 0o700)
        folder_tree.write_file(os.path.join(new, baton), b"")
        folder_tree.sync_directory(new)
        os.rename(new, os.path.join(tree, "head"))
    except OSError as error:
        if error.errno not in (errno.ENOTEMPTY, errno.EEXIST):
            raise
        return False
    finally:
        shutil.rmtree(new, ignore_errors=True)
    return True


def _newest_state(data: Path) -> str:
    """Return the name of the newest state file that is whole, as are those that it builds on."""
    names = _names(data)
    for name in sorted(names, key=lambda name: -int(name.partition("-")[0])):
        with contextlib.suppress(FileNotFoundError, ValueError, KeyError, TypeError):
            text, _, body = (data / name).read_bytes().partition(b"\n")
            line = json.loads(text)
            if line["crc"] == zlib.crc32(body) and set(line["chain"]) <= set(names):
                return name
    return folder_tree.NO_STATE


def _wait_for_no_leader(tree: str) -> None:
    """Return when the baton's holder must be gone, or another process has completed the tree. Raises OSError."""
    batons = _names(Path(tree, "head"))
    held = filter(None, map(_NAMES["head"].fullmatch, batons))
    until_at = time.monotonic() + SILENT_TTLS * max((int(baton["ttl_ms"] or 0) for baton in held), default=0) / 1000
    while time.monotonic() < until_at and _missing(tree):
        time.sleep(LOOK_S)
    if _names(Path(tree, "head")) != batons and (missing := _missing(tree)):
        text = f"it lacks `{missing[0]}`, and a daemon still leads there; start again when its job has ended"
        raise OSError(errno.EBUSY, text)


def describe(tree: str, added: list[str]) -> str:
    """Return the warning after `complete` has added these names."""
    return f"{tree} had lost {', '.join(f'`{name}`' for name in added)}, perhaps to a cleaner; it is complete again"
