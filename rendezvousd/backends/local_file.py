"""The SQLite file of the local backend. All calls block, and belong to one thread.

    <folder>/state.db    one table of records; `user_version` is the version of this layout

The daemon holds a lock on the folder. If another daemon has it, the folder is `<folder>.2`, and so on.
"""

from __future__ import annotations

import contextlib
import fcntl
import itertools
import os
import urllib.parse
from collections.abc import Iterator
from typing import TYPE_CHECKING

from rendezvousd.backends.tables import Changes
from rendezvousd.common.folder_tree import sync_directory

if TYPE_CHECKING:
    import sqlite3

VERSION = 1
NAME = "state.db"


class LocalFile:
    """All methods raise OSError."""

    def __init__(self, folder: str) -> None:
        self.folder = self._wanted = folder
        self._lock: int | None = None
        self._connection: sqlite3.Connection | None = None

    @property
    def path(self) -> str:
        return os.path.join(self.folder, NAME)

    def open(self) -> Changes:
        """Open or create the file, and return its records. A file that cannot be written can still be read."""
        self.close()
        self._take_folder()
        if not os.path.exists(self.path):
            os.close(os.open(self.path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600))
            sync_directory(self.folder)
        found: Changes = {}
        with self._explained():
            import sqlite3  # Python can be built without it

            # The lock of the folder replaces those of SQLite, which some network file systems lack.
            address = f"file:{urllib.parse.quote(os.fsencode(self.path))}?nolock=1"
            connection = sqlite3.connect(address, uri=True, isolation_level=None)
            (version,) = connection.execute("PRAGMA user_version").fetchone()
            if version > VERSION:
                raise OSError(f"{NAME} has version {version}, and this release reads version {VERSION}: upgrade it")
            # A write-ahead log needs one fsync less, but cannot be read on a disk that is full or read-only.
            connection.execute("PRAGMA journal_mode = TRUNCATE")
            connection.execute("PRAGMA synchronous = FULL")
            for table, name, data in connection.execute("SELECT part, name, data FROM records") if version else ():
                found.setdefault(table, {})[name] = data
        self._connection = connection
        return found

    def commit(self, changes: Changes) -> None:
        """Make all changes at once, and return when they are durable. Without changes, test that this works."""
        connection = self._connection
        assert connection is not None
        rows = [(table, name, data) for table, records in changes.items() for name, data in records.items()]
        with self._explained(), connection:
            connection.execute("BEGIN IMMEDIATE")
            connection.execute(
                "CREATE TABLE IF NOT EXISTS records (part TEXT, name TEXT, data BLOB, UNIQUE (part, name))"
            )
            connection.execute(f"PRAGMA user_version = {VERSION}")
            connection.executemany("DELETE FROM records WHERE part = ? AND name = ?", (row[:2] for row in rows))
            connection.executemany("INSERT INTO records VALUES (?, ?, ?)", (row for row in rows if row[2] is not None))

    def remove(self) -> None:
        for name in (NAME, f"{NAME}-journal"):
            with contextlib.suppress(FileNotFoundError):
                os.unlink(os.path.join(self.folder, name))
        os.rmdir(self.folder)

    def close(self) -> None:
        if self._connection is not None:
            self._connection.close()
        if self._lock is not None:
            os.close(self._lock)
        self._connection = self._lock = None

    def _take_folder(self) -> None:
        for folder in itertools.chain([self.folder], (f"{self._wanted}.{number}" for number in itertools.count(2))):
            os.makedirs(folder, 0o700, exist_ok=True)
            lock = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                os.close(lock)
                continue
            except OSError:
                pass  # this file system has no locks; the host and the port in the name must do
            self.folder, self._lock = folder, lock
            with contextlib.suppress(OSError):  # `commit` reports it
                sync_directory(os.path.dirname(folder))
            return

    @contextlib.contextmanager
    def _explained(self) -> Iterator[None]:
        try:
            import sqlite3
        except ImportError:
            raise OSError("this Python has no module sqlite3") from None
        try:
            yield
        except sqlite3.OperationalError as error:
            raise OSError(str(error)) from error
        except sqlite3.Error as error:
            raise OSError(f"{error}; restore or remove {NAME}") from error
