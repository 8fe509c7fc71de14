"""The SQLite file of the local backend. All calls block, and belong to one thread.

    <folder>/state.db    one table of records; `user_version` is the version of this layout
    <folder>/lock        empty

The daemon holds a lock on the folder, and one on that file, because NFS keeps the lock of a folder to one host. If
another daemon has one of them, the folder is `<folder>.2`, and so on.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import socket
import urllib.parse
from collections.abc import Iterator
from typing import TYPE_CHECKING

from rendezvousd.backends.tables import Changes
from rendezvousd.common.file_locks import is_locked, lock
from rendezvousd.common.folder_tree import sync_directory
from rendezvousd.common.text import listed

if TYPE_CHECKING:
    import sqlite3

VERSION = 1
NAME = "state.db"
LOCK = "lock"


class Unreadable(OSError):
    """The file is there, and its records cannot be read."""


class LocalFile:
    """All methods raise OSError."""

    def __init__(self, folder: str) -> None:
        self.folder = self._wanted = folder
        self.missing = ""  # why the first `open` may have found less than an earlier daemon has stored
        self._locks = contextlib.ExitStack()
        self._inode: int | None = None  # of the file that was read last
        self._connection: sqlite3.Connection | None = None

    @property
    def path(self) -> str:
        return os.path.join(self.folder, NAME)

    def open(self, *, is_known: bool = False) -> Changes | None:
        """Open or create the file, and return its records. A file that cannot be written can still be read.

        `is_known`: the caller has the records. The result is then None, unless the file was removed or replaced.
        """
        self.close()
        self._take_folder()
        if is_new := not os.path.exists(self.path):
            if self._inode is None:
                self.missing = _beside_other_hosts(self.folder)
            os.close(os.open(self.path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600))
            self._inode = 0
            sync_directory(self.folder)
        inode = os.stat(self.path).st_ino
        found: Changes = {}
        with self._explained(Unreadable):
            import sqlite3  # Python can be built without it

            # Our locks replace those of SQLite, which some network file systems lack.
            address = f"file:{urllib.parse.quote(os.fsencode(self.path))}?nolock=1"
            connection = sqlite3.connect(address, uri=True, isolation_level=None)
            (version,) = connection.execute("PRAGMA user_version").fetchone()
            if version > VERSION:
                raise Unreadable(f"{NAME} has version {version}, and this release reads version {VERSION}: upgrade it")
            # A write-ahead log needs one fsync less, but cannot be read on a disk that is full or read-only.
            connection.execute("PRAGMA journal_mode = TRUNCATE")
            connection.execute("PRAGMA synchronous = FULL")
            is_known = is_known and not is_new and bool(version) and inode == self._inode
            if version and not is_known:
                for table, name, data in connection.execute("SELECT part, name, data FROM records"):
                    found.setdefault(table, {})[name] = data
        if self._inode is None and not version:
            self.missing = f"{self.path} was empty when this daemon started, so any earlier state is lost"
        self._connection, self._inode = connection, inode
        return None if is_known else found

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
        for name in (NAME, f"{NAME}-journal", LOCK):
            with contextlib.suppress(FileNotFoundError):
                os.unlink(os.path.join(self.folder, name))
        os.rmdir(self.folder)

    def close(self) -> None:
        if self._connection is not None:
            self._connection.close()
        self._locks.close()
        self._connection = None

    def _take_folder(self) -> None:
        for folder in itertools.chain([self.folder], (f"{self._wanted}.{number}" for number in itertools.count(2))):
            os.makedirs(folder, 0o700, exist_ok=True)
            if not self._lock(folder):
                self._locks.close()
                continue
            self.folder = folder
            with contextlib.suppress(OSError):  # `commit` reports it
                sync_directory(os.path.dirname(folder))
            return

    def _lock(self, folder: str) -> bool:
        """Take both locks. Return False if another daemon has one."""
        for path, flags in ((folder, os.O_RDONLY), (os.path.join(folder, LOCK), os.O_RDWR | os.O_CREAT)):
            try:
                self._locks.callback(os.close, lock(path, flags))
            except BlockingIOError:
                return False
            except OSError:
                continue  # a folder that cannot be written can still be read
        return True

    @contextlib.contextmanager
    def _explained(self, kind: type[OSError] = OSError) -> Iterator[None]:
        try:
            import sqlite3
        except ImportError:
            raise OSError("this Python has no module sqlite3") from None
        try:
            yield
        except sqlite3.OperationalError as error:
            raise kind(str(error)) from error
        except sqlite3.Error as error:
            raise kind(f"{error}; restore or remove {NAME}") from error


def _beside_other_hosts(folder: str) -> str:
    """Return a line about the unused folders that differ from this new one only in the host. Empty: there is none."""
    parent, name = os.path.split(folder)
    rest = name.removeprefix(socket.gethostname())
    others = []
    with contextlib.suppress(OSError):
        for other in sorted(os.listdir(parent)):
            is_alike = rest != name and other.endswith(rest) and not other.startswith(f"{socket.gethostname()}_")
            if is_alike and os.path.exists(f"{parent}/{other}/{NAME}") and not is_locked(f"{parent}/{other}/{LOCK}"):
                others.append(other)
    if not others:
        return ""
    return (
        f"this daemon began empty in {folder}, beside the state of another host name: {listed(others)}. "
        "If the host was renamed, stop the daemon and rename that folder"
    )
