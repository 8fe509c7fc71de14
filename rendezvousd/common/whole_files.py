"""Writes a file that another process may read at any moment."""

from __future__ import annotations

import contextlib
import os
import shutil
import stat
from collections.abc import Iterator
from pathlib import Path


def write_whole(
    path: Path,
    content: bytes,
    *,
    is_durable: bool = False,
    mode: int = 0o666,
    may_replace: bool = True,
    keeps_access: bool = False,
) -> None:
    """Replace a file, so that a reader gets all of the old content or all of the new one.

    Several processes may do so at once. A killed one can leave a file NAME.*.new. With `is_durable`, the content is on
    the disk before it counts. Raises OSError, and the old file then stays.

    Without `may_replace`, an existing file stays, unless the file system has no links. With `keeps_access`, the new
    file gets the owner and the mode of an existing one.
    """
    new = path.with_name(f"{path.name}.{os.urandom(4).hex()}.new")
    with (
        replacing(path, new, may_replace=may_replace),
        open(new, "xb", opener=lambda name, flags: os.open(name, flags, mode)) as file,
    ):
        if keeps_access:
            _copy_access(path, file.fileno())
        file.write(content)
        if is_durable:
            file.flush()
            os.fsync(file.fileno())


@contextlib.contextmanager
def replacing(path: Path, new: Path, *, may_replace: bool = True) -> Iterator[None]:
    """Rename the file or folder `new` to `path` after the block that writes it. After any exception, `path` is as
    before, and `new` is removed."""
    try:
        yield
        if may_replace:
            new.replace(path)
        else:
            _rename_if_missing(new, path)
    except BaseException:
        with contextlib.suppress(OSError):
            remove(new)
        raise


def remove(path: Path) -> None:
    """Remove a file, a link or a whole folder, if there is one."""
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path, ignore_errors=True)
    else:
        path.unlink(missing_ok=True)


def _copy_access(path: Path, descriptor: int) -> None:
    with contextlib.suppress(FileNotFoundError):
        old = path.stat()
        os.fchown(descriptor, old.st_uid, old.st_gid)
        os.fchmod(descriptor, stat.S_IMODE(old.st_mode))


def _rename_if_missing(new: Path, path: Path) -> None:
    try:
        with contextlib.suppress(FileExistsError):
            os.link(new, path)
    except OSError:  # the file system has no links
        new.replace(path)
    else:
        new.unlink(missing_ok=True)
