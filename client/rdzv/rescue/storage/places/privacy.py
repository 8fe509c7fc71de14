"""Keep the hidden folder of rescues to its user. It is outside of the script's folder, whose mode does not cover it."""

from __future__ import annotations

import errno
import os
import stat
import tempfile
from pathlib import Path

from rdzv.compat.swallowed import log_swallowed, suppress
from rdzv.rescue.storage.places.place import may_pass

_OF_OTHERS = stat.S_IRWXG | stat.S_IRWXO


def is_of_stranger(place: Path) -> bool:
    """Return whether another user has made this folder, or has put a file into it. Raises OSError."""
    try:
        entry, found = place.lstat(), place.stat()
    except OSError as error:
        if may_pass(error):
            raise
        log_swallowed()
        return os.path.lexists(place)
    owners = {entry.st_uid, found.st_uid}
    if found.st_mode & (stat.S_IWGRP | stat.S_IWOTH):
        with suppress(OSError):
            for path in place.iterdir():
                with suppress(FileNotFoundError):
                    owners.add(path.lstat().st_uid)
    return owners != {os.geteuid()} and (len(owners) > 1 or owners != {_owner_of_new_files(place)})


def of_this_user(place: Path) -> Path | None:
    """Several users may train in one folder. Those who come later add their id to the name. Raises OSError."""
    second = place.with_name(f"{place.name}-{os.geteuid()}")
    names = (second, place) if os.path.lexists(second) else (place, second)
    return next((name for name in names if not is_of_stranger(name)), None)


def refusal(place: Path) -> PermissionError:
    return PermissionError(errno.EACCES, "another user has made it", str(place))


def make(place: Path) -> None:
    """Create a folder that only this user can enter, or close an existing one. Raises OSError."""
    place.mkdir(mode=stat.S_IRWXU, parents=True, exist_ok=True)
    if is_of_stranger(place):
        raise refusal(place)
    close(place)


def close(place: Path) -> None:
    """Take all rights from other users. An existing place may have those of the umask."""
    with suppress(OSError):  # it is missing, or the mount sets one mode for all files
        if stat.S_ISDIR(mode := place.stat().st_mode) and mode & _OF_OTHERS:
            place.chmod(stat.S_IMODE(mode) & ~_OF_OTHERS)


def _owner_of_new_files(place: Path) -> int | None:
    """A file server may map this user to another one, as NFS does with root. Some mounts delete no open file."""
    with suppress(OSError), tempfile.NamedTemporaryFile(dir=place) as file:
        return os.fstat(file.fileno()).st_uid
    return None
