"""The files of one training in the hidden folder `.rescue`. It needs no torch.

NAME.pt       a trainer's rescue. That of a hand-written loop is the script's own file
NAME.ckpt     Lightning's own checkpoint of a drain, if the training cannot be rescued
NAME.end      the best model, which Transformers has loaded at the end of the training
NAME.json     which round trains, what the training began with, and its last regular checkpoint
NAME.wrote    which file the last rescue is
NAME.before   the script's file that this rescue has replaced
NAME.dropped  a rescue after which the job made no progress
NAME.*.tmp    a rescue that is being written
"""

from __future__ import annotations

import glob
import json
import os
import secrets
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from rdzv import worker
from rdzv.publishing import flush
from rdzv.state.errors import Refused

HIDDEN = ".rescue"
VERSION = 1  # of all files here
NOT_SHARED = "its output folder is not one that all nodes share and can write to"
_ENDINGS = (".pt", ".ckpt", ".end", ".json", ".wrote", ".before", ".dropped")


class Folder:
    """`stem` is the path of the files without their endings. It also names the training to the launcher."""

    def __init__(self, stem: Path) -> None:
        self.stem = stem

    def file(self, ending: str) -> Path:
        return self.stem.with_name(self.stem.name + ending)

    def read(self, ending: str = ".json") -> dict[str, Any]:
        """Return a record. Empty: there is none, or it is damaged."""
        try:
            os.listdir(self.stem.parent)  # NFS then forgets what it has cached of the folder
            record = json.loads(self.file(ending).read_bytes())
        except (OSError, ValueError):
            return {}
        return record if isinstance(record, dict) and record.get("version") == VERSION else {}

    def write(self, ending: str = ".json", **fields: Any) -> None:
        """Replace a record with one of this round. Raises OSError."""
        self.stem.parent.mkdir(parents=True, exist_ok=True)
        names = {"version": VERSION, "job": os.environ[worker.JOB_UID], "round": os.environ[worker.ROUND_UID]}
        new = self.file(f"{ending}.new")
        new.write_text(json.dumps(fields | names))
        new.replace(self.file(ending))

    def is_of_this_round(self) -> bool:
        """Return whether this node sees the record that rank 0 has written, and no later round has written one."""
        return self.read().get("round") == os.environ[worker.ROUND_UID]

    @contextmanager
    def publish(self, target: Path) -> Iterator[Path]:
        """Yield a temporary path, and rename it to `target` after the block, which must flush what it writes. After any
        exception `target` is as before. Raises OSError and Refused."""
        self._remove_temporary()  # of a writer that was killed; the disk may not have room for two
        temporary, before = self.file(f".{secrets.token_hex(4)}.tmp"), self.file(".before")
        try:
            yield temporary
            if not self.is_of_this_round():  # this host may have been frozen for long
                raise Refused("a later round trains already")
            _remove(before)
            self.write(".wrote", path=str(target), written_ns=temporary.stat().st_mtime_ns)
            target.parent.mkdir(parents=True, exist_ok=True)
            if target.is_dir():
                target.rename(before)  # no rename replaces a folder; see `repair`
            elif target.parent != self.stem.parent:
                with suppress(OSError):  # it does not exist, or the file system has no links
                    os.link(target, before, follow_symlinks=False)
            temporary.replace(target)
            flush(target.parent)
        finally:
            _remove(temporary)
            self.repair()

    def repair(self) -> None:
        """Put a folder back that a writer had moved away when it was killed."""
        path, before = self.read(".wrote").get("path"), self.file(".before")
        if path and (before.is_dir() or before.is_symlink()) and not os.path.lexists(path):
            with suppress(FileNotFoundError):  # another node was quicker
                before.rename(path)

    def drop(self) -> Path | None:
        """Move the last rescue aside, and put back what it has replaced. Return where it is now; None: it was gone."""
        wrote, dropped = self.read(".wrote"), self.file(".dropped")
        try:
            if not wrote or (target := Path(wrote["path"])).stat().st_mtime_ns != wrote["written_ns"]:
                return None  # the script has written its own checkpoint there
            self.file(".wrote").unlink()  # only one node can
        except FileNotFoundError:
            return None
        _remove(dropped)
        target.rename(dropped)
        with suppress(FileNotFoundError):
            self.file(".before").rename(target)
        return dropped

    def after_failure(self, is_fault_of_script: bool) -> str:
        """Return a line for people about the rescue of a job that has failed. Empty: there is nothing to print."""
        return ""

    def remove(self) -> None:
        """Remove all files of this training, and the folder if no other one has files there."""
        self._remove_temporary()
        for ending in _ENDINGS:
            _remove(self.file(ending))
        with suppress(OSError):
            self.stem.parent.rmdir()

    def _remove_temporary(self) -> None:
        for ending in (f".{'[0-9a-f]' * 8}.tmp", ".*.new"):
            for path in self.stem.parent.glob(glob.escape(self.stem.name) + ending):
                _remove(path)


def _remove(path: Path) -> None:
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path, ignore_errors=True)
    else:
        path.unlink(missing_ok=True)
