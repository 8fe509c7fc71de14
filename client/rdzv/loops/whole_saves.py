"""Let a kill inside the script's `torch.save` leave no torn file.

A script loads its checkpoint before its loop. With a torn one, each later round would fail before its rescue.
"""

from __future__ import annotations

import os
import shutil
import stat
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from rdzv.rescue import fingerprints


class WholeSaves:
    """Writes each file beside its place and renames it, as long as that has the result of a write in place."""

    def __init__(self) -> None:
        self._failed: set[Path] = set()  # folders without room for both files, or on a file system that cannot rename

    def write(self, save: Callable[[object], None], file: object) -> None:
        """Call `save` with a path. `file`: the argument of `torch.save`."""
        if isinstance(file, str | os.PathLike):
            target = Path(os.fsdecode(os.path.realpath(file)))
            if target.parent not in self._failed:
                try:
                    if _is_replaced(save, target):
                        return
                except (OSError, RuntimeError):  # the second try raises the script's own error, with its own path
                    self._failed.add(target.parent)
        save(file)


def _is_replaced(save: Callable[[object], None], target: Path) -> bool:
    """Return False for a device, a pipe, and a file that is protected, another user's, or has several names."""
    old = target.stat() if target.exists() else None
    if old is not None:
        is_own = (old.st_nlink, old.st_uid) == (1, os.geteuid()) and os.access(target, os.W_OK)
        if not (is_own and stat.S_ISREG(old.st_mode)):
            return False
    # The repeated save finds the folder of a killed one. The file keeps its name, which torch writes into it.
    writer = os.environ.get("TORCHELASTIC_RUN_ID"), os.environ.get("RANK"), target.name
    folder = target.with_name(f".rdzv-saving-{fingerprints.digest(writer)}")
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir()
    try:
        (new := folder / target.name).touch()
        if old is not None:
            with suppress(OSError):  # some file systems have no permissions
                shutil.copystat(target, new)
                os.chown(new, -1, old.st_gid)
        save(str(new))
        new.replace(target)
    finally:
        shutil.rmtree(folder, ignore_errors=True)
    return True
