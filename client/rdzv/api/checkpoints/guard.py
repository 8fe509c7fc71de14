"""Keep a round that has not resumed from replacing or deleting the checkpoints of its job.

The launcher adds `watch` only to the rounds that rdzv.node.agent.work.checkpoints guards. Python's audit events then
show the script's own opens, renames and removals, and observer.py adds the calls that open their files natively. A
worker that is about to change a checkpoint waits until its launcher lifts the guard or stops it.
"""

from __future__ import annotations

import contextlib
import glob
import json
import os
import re
import time
from typing import Any

from rdzv.api.checkpoints.names import without_counters
from rdzv.compat import audit, loaded_torch
from rdzv.page import mine, saves
from rdzv.page.layout import GUARDED, Word

NAP_S = 0.02
_AUDITED = frozenset(("open", "os.remove", "os.rename", "os.truncate", "shutil.rmtree"))
# The folder of a checkpoint may be the script's output folder, where it writes logs and settings before it resumes.
_NO_STATE = re.compile(r"(\.(log|out|txt|csv|jsonl|ya?ml|md|py)|(args|arguments|config|params|results)\.json)$")


class _Guard:
    def __init__(self, page: mine.Page, paths: list[str]) -> None:
        """`paths`: the newest checkpoints of the job. The older ones are found by their series. A later one may be
        torn, and a script may remove it before it resumes."""
        self.page = page
        newest = {os.path.realpath(path): path for path in paths if os.path.exists(path)}
        self._series = {without_counters(real) for real in newest}
        stats = [os.stat(real) for real in newest]
        self._inodes = {(stat.st_dev, stat.st_ino) for stat in stats}
        last_ns = max((stat.st_mtime_ns for stat in stats), default=0)
        self.paths = dict(newest)
        for pattern in {without_counters(glob.escape(real)) for real in newest}:
            for path in glob.glob(pattern):
                with contextlib.suppress(OSError):
                    if without_counters(path) in self._series and os.lstat(path).st_mtime_ns <= last_ns:
                        self.paths.setdefault(path, path)

    def before_change(self, path: str) -> None:
        """`path` is real. A link to a checkpoint may be replaced, and a folder may get further files."""
        if not os.path.lexists(path):
            return
        for real, named in self.paths.items():
            is_affected = _is_within(real, path) or (_is_within(path, real) and not _NO_STATE.search(path))
            if is_affected and os.path.exists(real):
                saves.send(self.page, "replaces", must_arrive=True, path=named)
                while self.page.words[Word.GUARD]:
                    time.sleep(NAP_S)
                return

    def note_read(self, path: str) -> None:
        """An older checkpoint of the same series counts too, and so does another link to the same file."""
        with contextlib.suppress(OSError):
            found, series = os.stat(path), without_counters(path)
            is_part = not _NO_STATE.search(path) and any(_is_within(series, known) for known in self._series)
            if is_part or (found.st_dev, found.st_ino) in self._inodes:
                saves.send(self.page, "opened", must_arrive=True, path=path)
                self.paths = {}


_guards: list[_Guard] = []  # at most one


def watch() -> None:
    """Begin to guard, before the script."""
    if (page := mine.open_page()) is None:
        return
    with contextlib.suppress(OSError, ValueError), open(page.path + GUARDED, "rb") as file:
        _guards.append(_Guard(page, json.load(file)))
        loaded_torch.never_compile(_audit)
        audit.audit_with(_audit)


def is_active() -> bool:
    if _guards and not (_guards[0].paths and _guards[0].page.words[Word.GUARD]):
        _guards.clear()
        audit.audit_with()
    return bool(_guards)


def before_change(path: str) -> None:
    """Return when this file or folder may be overwritten."""
    if path and is_active():
        for guard in _guards:
            guard.before_change(os.path.realpath(path))


def note_read(path: str) -> None:
    if path and is_active():
        real = os.path.realpath(path)
        for guard in _guards:
            guard.note_read(os.path.join(real, ".metadata") if os.path.isdir(real) else real)


def _audit(name: str, args: tuple[Any, ...]) -> None:
    if name not in _AUDITED or not is_active():
        return
    with contextlib.suppress(OSError, TypeError, ValueError):  # a descriptor, or a path that the call itself refuses
        path = os.fsdecode(args[0])
        if name == "os.truncate" or (name == "open" and args[2] & os.O_TRUNC):
            before_change(path)
        elif name == "open":
            if not args[2] & os.O_WRONLY and not os.path.isdir(path):
                note_read(path)
        elif name == "os.rename":
            _before_removal(os.fsdecode(args[1]))
            if any(os.path.realpath(path) in guard.paths for guard in _guards):  # a rotation would lose it next
                _before_removal(path)
        elif args[1:] in ((), (None,), (-1,)):  # a call with the descriptor of a folder is a part of `shutil.rmtree`
            _before_removal(path)


def _before_removal(path: str) -> None:
    if not os.path.islink(path):
        before_change(path)


def _is_within(path: str, folder: str) -> bool:
    return path == folder or path.startswith(folder + "/")
