"""The files that a training has written.

The list is an attachment, so a saved step has it as it was then. A file that only later steps have written is not in
it, because the resume repeats those. The attachment is a journal with one JSON value on each line: first a `Head`,
and then the path with the fields of a `Written` for a write, or `[path]` for a removal.
"""

from __future__ import annotations

import json
import os
import threading
import zlib
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

from rdzv.compat.swallowed import suppress
from rdzv.rescue.storage.places.folder import Folder, Stamp
from rdzv.rescue.worker.files.attachments import FILES, Attachment
from rdzv.rescue.worker.process import file_events

FILES_MAX = 1024  # of one rank. The oldest ones are forgotten
SMALL_BYTES = 64 << 10


class Head(NamedTuple):
    """What the set-up of the saving round has had."""

    working_directory: str
    folders: Mapping[str, str]  # see `SetUp`
    taken: str = ""  # a file of an earlier training that this one has changed


class Written(NamedTuple):
    stamp: Stamp | None  # the time of its opening, if Python has opened it. None: only the set-up has
    epoch: int | None = None  # of a `torch.save` straight to this path, outside of that epoch's passes
    log_bytes: int | None = None  # at the saved step, of a *log*: a file that steps append to, or keep open
    is_of_logger: bool = False
    checksum: int | None = None  # of a small file that is no log


class WrittenFiles:
    """Those of one rank, by their real paths. Any thread may call."""

    def __init__(self, folder: Folder, head: Head) -> None:
        self.head = head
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
        """Begin the journal again with these files. A resume also needs its head for those that are not recorded."""
        with self._lock:
            self._files = dict(files)
            self._lines = len(files)
            if files or self.head.taken or self.head.folders:
                entries = ([path, *written] for path, written in files.items())
                self._journal.write_bytes(b"".join(map(_line, (self.head, *entries))))
            else:
                self._journal.clear()

    def note_taken(self, path: str) -> None:
        with self._lock:
            self.head = self.head._replace(taken=path)
            self.begin(self._files)

    def add(self, path: str, written: Written) -> None:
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
        if not self._lines or self._lines > 2 * len(self._files) + 8:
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


def size_of(path: str) -> int:
    """Return -1 unless it is a regular file."""
    return os.path.getsize(path) if os.path.isfile(path) else -1


def checksum_of(path: str) -> int | None:
    """Return None unless it is a small file."""
    with suppress(OSError), file_events.unreported():
        return zlib.crc32(Path(path).read_bytes()) if 0 <= size_of(path) <= SMALL_BYTES else None
    return None


def _line(value: object) -> bytes:
    return json.dumps(value).encode() + b"\n"
