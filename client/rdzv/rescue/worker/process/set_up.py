"""What this process has done with files before its present training. It needs no torch.

The *set-up* of a training is all that the script has run before it, including earlier trainings. A restart runs that
again, so it must leave the files of the resumed training alone.
"""

from __future__ import annotations

import hashlib
import linecache
import os
import sys
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from itertools import islice

from rdzv.compat import frames
from rdzv.rescue.worker import contract
from rdzv.rescue.worker.process import file_events
from rdzv.rescue.worker.process.file_events import Event

CHANGES_MAX = 100_000
FOLDERS_MAX = 64


@dataclass
class Finished:
    """An earlier training of this process, which a restart would repeat only from its last steps."""

    unchanged: set[str]  # the files that it has left
    on_change: Callable[[str], None]  # records the first one that the script changes
    read: set[str] = field(default_factory=set)


@dataclass
class SetUp:
    changed: dict[str, None] = field(default_factory=dict)  # the real paths of files and folders, in their order
    folders: dict[str, str] = field(default_factory=dict)  # the last one that each line of the script has made
    new_folders: set[str] = field(default_factory=set)  # those that did not exist
    finished: list[Finished] = field(default_factory=list)
    temporary: set[str] = field(default_factory=set)  # the folders that `tempfile` has made
    mapped: set[str] = field(default_factory=set)  # see `Event.MAPS`
    began_ns: int = 0  # of the first `watch`

    @property
    def is_complete(self) -> bool:
        return len(self.changed) < CHANGES_MAX

    def add_training(self, files: Iterable[str], on_change: Callable[[str], None]) -> None:
        """Follow the files that a training has left."""
        if left := set(files):
            self.finished.append(Finished(left, on_change))

    def note_change(self, path: str, *, is_final: bool) -> str:
        """Return the file of a finished training that this change takes from its repetition. Empty: there is none.

        `is_final`: a training makes it, or the file is removed. Otherwise a restart makes the same change after the
        same training, which does harm only if the script has read the file before.
        """
        if self.is_complete:
            self.changed[path] = None
        taken = ""
        for training in self.finished:
            may_be_read = path in training.read or path.endswith(".safetensors")  # its reader is native
            if not (is_final or may_be_read):
                continue
            if file := path if path in training.unchanged else _below(path, training.unchanged):
                taken = file
                training.unchanged.clear()
                training.on_change(file)
        return taken

    def note(self, event: Event, path: str) -> None:
        if event is Event.MAKES_FOLDER:
            self._note_folder(path)
        elif event is Event.MAPS:
            self.mapped.add(os.path.realpath(path))
        elif event in (Event.OVERWRITES, Event.REMOVES):
            is_removal = event is Event.REMOVES
            self.note_change(file_events.real_path(path, follows_link=not is_removal), is_final=is_removal)
        elif event is Event.READS and self.finished:
            real = os.path.realpath(path)
            for training in self.finished:
                if real in training.unchanged:
                    training.read.add(real)

    def note_if_temporary(self, folder: str) -> bool:
        """Return whether `tempfile` is about to make this folder."""
        is_temporary = any(frames.module_of(frame) == "tempfile" for frame in islice(frames.stack(), 16))
        if is_temporary:
            self.temporary = {*filter(os.path.isdir, self.temporary), os.path.realpath(folder)}
        return is_temporary

    def _note_folder(self, path: str) -> None:
        if os.path.basename(path) == "__pycache__" or self.note_if_temporary(path):
            return
        site = _site_of_call()
        real = os.path.realpath(path)
        self.folders.pop(site, None)
        self.folders[site] = real
        if len(self.folders) > FOLDERS_MAX:
            self.new_folders.discard(self.folders.pop(next(iter(self.folders))))
        if len(self.new_folders) < CHANGES_MAX and not os.path.exists(real):
            self.new_folders.add(real)


of_process = SetUp()


def watch() -> None:
    """Observe the script from its start, and again after each training. rdzv.bare.hooks calls this."""
    of_process.began_ns = of_process.began_ns or time.time_ns()
    file_events.listen(of_process.note)


def _below(folder: str, files: Iterable[str]) -> str:
    return contract.first_changed(sorted(files), {folder}) if os.path.isdir(folder) else ""


def _site_of_call() -> str:
    """Return a digest of the lines that have led to this call. It stays the same if other lines are edited."""
    lines = []
    for frame in frames.stack():
        package = str(frames.module_of(frame)).partition(".")[0]
        if package not in sys.stdlib_module_names and package not in ("rdzv", "_rdzv_bare"):
            lines.append(linecache.getline(frames.file_of(frame), frames.line_of(frame)).strip())
        if package == "__main__" and frames.function_of(frame) == "<module>":
            break
    return hashlib.sha256(repr(lines).encode()).hexdigest()[:12]
