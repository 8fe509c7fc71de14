"""Whether an output folder was deleted after a job had trained in it. The rescues beside it then count as deleted too.

A trainer makes the folder again before it trains, and no file of ours may be in it.
"""

from __future__ import annotations

import ctypes
import os
import struct
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from rdzv.rescue.identity.record import checkpoints_in

_AT_FDCWD, _STATX_BTIME, _HANDLE_BYTES = -100, 0x800, 128


def births(folders: Iterable[Path]) -> dict[str, str]:
    """Return the field "births" of a record: a mark of each folder that exists."""
    return {path: mark for path in map(os.path.realpath, folders) if (mark := _birth(path))}


def is_deleted(place: Path, record: Mapping[str, Any]) -> bool:
    """Return whether the training of a record in this place has lost all its checkpoints, or else its folder."""
    if saved := checkpoints_in(record):
        begun = (path for path, _ in record.get("begun", ()))  # a kill may come before a save is recorded
        return not any(map(os.path.lexists, [*(it["path"] for it in saved), *begun]))
    changed = {path for path, mark in record.get("births", {}).items() if _birth(path) != mark}
    # If the place has another mark too, all is a copy, or this file system keeps no marks.
    return bool(changed) and os.path.realpath(place) not in changed


def _birth(path: str) -> str:
    """A new folder often gets the inode of a deleted one. Its time of birth differs, or on NFS its file handle."""
    system, facts = ctypes.CDLL(None), ctypes.create_string_buffer(256)
    try:
        inode = os.stat(path).st_ino
    except OSError:
        return ""
    has_facts = hasattr(system, "statx") and not system.statx(_AT_FDCWD, os.fsencode(path), 0, _STATX_BTIME, facts)
    if has_facts and struct.unpack_from("I", facts)[0] & _STATX_BTIME:
        return f"{inode}-{facts.raw[80:92].hex()}"
    handle = ctypes.create_string_buffer(struct.pack("I", _HANDLE_BYTES), 8 + _HANDLE_BYTES)
    system.name_to_handle_at(_AT_FDCWD, os.fsencode(path), handle, ctypes.byref(ctypes.c_int()), 0)
    return f"{inode}-{handle.raw.hex().rstrip('0')}"
