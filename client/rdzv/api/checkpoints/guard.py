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
import threading
import time
from typing import Any, Protocol

from rdzv.api.checkpoints import file_events, names
from rdzv.page import mine, saves
from rdzv.page.layout import GUARDED, Word

NAP_S = 0.02
END_BYTES = 1 << 16  # that a copy must share with a checkpoint. The end of torch's files has their checksums
_OF_IMPORTS = (".pyc", ".py", ".so")
_comparing = threading.local()


class Guard(Protocol):
    """All paths are real."""

    @property
    def is_active(self) -> bool: ...

    def has(self, path: str) -> bool:
        """Return whether a rename of this path may be a change."""

    def before_change(self, path: str) -> None: ...

    def note_read(self, path: str) -> None: ...


class _Guard:
    def __init__(self, page: mine.Page, paths: list[str]) -> None:
        """`paths`: the newest checkpoints of the job. The older ones are found by their series. A later one may be
        torn, and a script may remove it before it resumes."""
        self.page = page
        newest = {os.path.realpath(path): path for path in paths if os.path.exists(path)}
        self._series = {names.pattern(real) for real in newest}
        stats = [os.stat(real) for real in newest]
        self._inodes = {(stat.st_dev, stat.st_ino) for stat in stats}
        last_ns = max((stat.st_mtime_ns for stat in stats), default=0)
        self._folders = [real for real in newest if os.path.isdir(real)]
        self._sizes: dict[int, list[str]] = {}
        for real, stat in zip(newest, stats, strict=True):
            self._sizes.setdefault(stat.st_size, []).extend(() if real in self._folders else (real,))
        self.paths = dict(newest)
        for pattern in {names.pattern(glob.escape(real)) for real in newest}:
            for path in glob.glob(pattern):
                with contextlib.suppress(OSError):
                    if (
                        names.step(path) != 0
                        and names.pattern(path) in self._series
                        and os.lstat(path).st_mtime_ns <= last_ns
                    ):
                        self.paths.setdefault(path, path)

    @property
    def is_active(self) -> bool:
        return bool(self.paths and self.page.words[Word.GUARD])

    def has(self, path: str) -> bool:
        return path in self.paths

    def before_change(self, path: str) -> None:
        """A link to a checkpoint may be replaced, and a folder may get further files."""
        if not os.path.lexists(path):
            return
        for real, named in self.paths.items():
            is_affected = _is_within(real, path) or (_is_within(path, real) and not names.is_text(path))
            if is_affected and os.path.exists(real):
                saves.send(self.page, "replaces", must_arrive=True, path=named)
                while self.page.words[Word.GUARD]:
                    time.sleep(NAP_S)
                return

    def note_read(self, path: str) -> None:
        """An older checkpoint of the same series counts too, and so do another link to the same file and a copy."""
        with contextlib.suppress(OSError):
            found, series = os.stat(path), names.pattern(path)
            is_part = not names.is_text(path) and any(_is_within(series, known) for known in self._series)
            if is_part or (found.st_dev, found.st_ino) in self._inodes or self._is_copy(path, found.st_size):
                saves.send(self.page, "opened", must_arrive=True, path=path)
                self.paths = {}

    def _is_copy(self, path: str, size: int) -> bool:
        if not size or names.is_text(path) or not os.path.isfile(path):
            return False
        inner = [os.path.join(folder, os.path.basename(path)) for folder in self._folders]
        originals = [*self._sizes.get(size, ()), *(it for it in inner if os.path.isfile(it))]
        _comparing.is_on = True
        try:
            return any(os.stat(it).st_size == size and _end_of(it, size) == _end_of(path, size) for it in originals)
        finally:
            _comparing.is_on = False


def _end_of(path: str, size: int) -> bytes:
    with open(path, "rb") as file:
        file.seek(max(0, size - END_BYTES))
        return file.read()


_guards: list[Guard] = []


def watch() -> None:
    """Begin to guard, before the script."""
    if (page := mine.open_page()) is None:
        return
    with contextlib.suppress(OSError, ValueError), open(page.path + GUARDED, "rb") as file:
        add(_Guard(page, json.load(file)))


def add(guard: Guard) -> None:
    _guards.append(guard)
    file_events.listen(_audit, file_events.CHANGES | file_events.PROGRAMS)


def is_active() -> bool:
    if _guards and not all(guard.is_active for guard in _guards):
        _guards[:] = [guard for guard in _guards if guard.is_active]
        if not _guards:
            file_events.drop(_audit)
    return bool(_guards)


def before_change(path: str) -> None:
    """Return when this file or folder may be overwritten."""
    if path and is_active():
        for guard in tuple(_guards):
            guard.before_change(os.path.realpath(path))


def note_read(path: str) -> None:
    if path and is_active():
        real = os.path.realpath(path)
        for guard in tuple(_guards):
            guard.note_read(os.path.join(real, ".metadata") if os.path.isdir(real) else real)


def _audit(name: str, args: tuple[Any, ...]) -> None:
    if getattr(_comparing, "is_on", False) or not is_active():
        return
    if name in file_events.PROGRAMS:
        _before_program(args[name == "subprocess.Popen"])
        return
    with contextlib.suppress(OSError, TypeError, ValueError):  # a descriptor, or a path that the call itself refuses
        path = os.fsdecode(args[0])
        if name == "os.truncate" or (name == "open" and args[2] & os.O_TRUNC):
            before_change(path)
        elif name == "open":
            if not args[2] & os.O_WRONLY and not path.endswith(_OF_IMPORTS) and not os.path.isdir(path):
                note_read(path)
        elif name == "os.rename":
            _before_removal(os.fsdecode(args[1]))
            if any(guard.has(os.path.realpath(path)) for guard in _guards):  # a rotation would lose it next
                _before_removal(path)
        elif args[1:] in ((), (None,), (-1,)):  # a call with the descriptor of a folder is a part of `shutil.rmtree`
            _before_removal(path)


def _before_program(command: Any) -> None:
    """Another program that gets the path of a checkpoint may copy or convert it for the script."""
    with contextlib.suppress(TypeError, ValueError):
        words = [os.fsdecode(word) for word in (command if isinstance(command, list | tuple) else (command,))]
        for word in {*words, *(part.strip("'\"") for part in " ".join(words).split())}:
            path = os.path.realpath(word.rpartition("=")[2] if word.startswith("-") else word)
            for guard in tuple(_guards):
                guard.note_read(path)


def _before_removal(path: str) -> None:
    if not os.path.islink(path):
        before_change(path)


def _is_within(path: str, folder: str) -> bool:
    return path == folder or path.startswith(folder + "/")
