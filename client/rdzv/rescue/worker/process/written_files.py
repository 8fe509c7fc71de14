"""The files that `torch.save`, safetensors and NumPy have written in a training, with their copies.

The list is an attachment, so a saved step has it as it was then. A file that only later steps have written is not in
it, because the resume repeats those. The attachment is a journal with one JSON value on each line: first a `Head`,
and then `[path, stamp, epoch]` for a write, or `[path]` for a removal. No content is read.
"""

from __future__ import annotations

import json
import os
import threading
from collections.abc import Mapping
from typing import Any, NamedTuple

from rdzv.compat.swallowed import suppress
from rdzv.rescue.storage.places.folder import Folder, Stamp
from rdzv.rescue.worker.files.attachments import FILES, Attachment

FILES_MAX = 1024  # of one rank. The oldest ones are forgotten


class Head(NamedTuple):
    """What the set-up of the saving round has had."""

    working_directory: str
    folders: Mapping[str, str]  # see `SetUp`
    taken: str = ""  # a file of an earlier training that this one has changed


class Written(NamedTuple):
    stamp: Stamp | None
    epoch: int | None = None  # of a `torch.save` straight to this path, outside of that epoch's passes


class WrittenFiles:
    """Those of one rank, by their real paths. Any thread may call."""

    def __init__(self, folder: Folder, head: Head, *, is_loop: bool = False) -> None:
        self.head = head
        self._is_loop = is_loop
        self.has_forgotten = False
        self._files: dict[str, Written] = {}
        self._journal = Attachment(folder, FILES)
        self._lines = 0
        self._lock = threading.RLock()  # a signal handler may save too

    def saved(self) -> tuple[Head, dict[str, Written]]:
        """Return what the resumed step has. Call this before any change."""
        with suppress(FileNotFoundError):
            head, *entries = map(json.loads, self._journal.read_bytes().splitlines())
            files: dict[str, Written] = {}
            for path, *fields in entries:
                files.pop(path, None)
                if fields:
                    files[path] = Written(*fields)
            return Head(*head), files
        return self.head, {}

    def all(self) -> dict[str, Written]:
        with self._lock:
            return dict(self._files)

    def get(self, path: str) -> Written | None:
        return self._files.get(path)

    def at_or_below(self, path: str) -> list[str]:
        """Return the file, or those in the folder."""
        if path in self._files:
            return [path]
        folder = os.path.join(path, "")
        return [file for file in self.all() if file.startswith(folder)]

    def begin(self, files: Mapping[str, Written]) -> None:
        """Begin the journal again with these files. A loop also needs its head for those that are not recorded."""
        with self._lock:
            self._files = dict(files)
            self._lines = len(files)
            if files or self.head.taken or (self._is_loop and self.head.folders):
                entries = ([path, *written] for path, written in files.items())
                self._journal.write_bytes(b"".join(map(_line, (self.head, *entries))))
            else:
                self._journal.clear()

    def note_taken(self, path: str) -> None:
        with self._lock:
            self.head = self.head._replace(taken=path)
            self.begin(self._files)

    def add(self, path: str, epoch: int | None = None) -> None:
        written = Written(stamp_of(path), epoch)
        with self._lock:
            if self._files.get(path) == written:
                return
            self._files.pop(path, None)
            self._files[path] = written
            self._append([path, *written])
            if len(self._files) > FILES_MAX:
                self.has_forgotten = True
                self.remove(next(iter(self._files)))

    def remove(self, path: str) -> None:
        with self._lock:
            if self._files.pop(path, None) is not None:
                self._append([path])

    def _append(self, entry: list[Any]) -> None:
        if not self._lines or self._lines > len(self._files) + FILES_MAX // 2:
            self.begin(self._files)
        else:
            self._lines += 1
            self._journal.append(_line(entry))


def stamp_of(path: str) -> Stamp | None:
    """Return a value that changes when the file is written again. None: it is missing."""
    with suppress(OSError):
        status = os.stat(path)
        return [status.st_mtime_ns, status.st_size]
    return None


def _line(value: object) -> bytes:
    return json.dumps(value).encode() + b"\n"
