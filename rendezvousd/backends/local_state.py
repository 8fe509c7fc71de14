"""The tables of the local backend: in memory, and in a file that only this daemon uses.

No job waits for the disk. Only writes to a job's store and to cordons do, and they fail if the disk does.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Mapping
from functools import partial
from typing import TypeVar

from rendezvousd.backends.folder import FolderStores
from rendezvousd.backends.folder_files import Lane
from rendezvousd.backends.local_file import LocalFile, Unreadable
from rendezvousd.backends.tables import Changes, TableSet, merge
from rendezvousd.common import aio
from rendezvousd.common.model import JobUid
from rendezvousd.core.errors import NotStored, StillLearning

log = logging.getLogger(__name__)

T = TypeVar("T")

RETRY_S = 2.0
HANG_S = 5.0  # a call that takes longer is reported
CLOSE_S = 3.0  # for the last write


class LocalTables(TableSet):
    """Changes become durable while `write_for_ever` runs. Its first turn reads the file."""

    def __init__(self, folder: str) -> None:
        super().__init__()
        self._file = LocalFile(folder)
        self._lane = Lane()
        self._pending: Changes = {}
        self._changed = asyncio.Event()
        self._writing = asyncio.Lock()
        self._is_open = False
        self.hangs = False
        self.was_read = asyncio.Event()
        self.was_tried = asyncio.Event()  # the first attempt to read and write has ended

    @property
    def folder(self) -> str:
        return self._file.folder

    @property
    def missing(self) -> str:
        """Why the tables may lack what an earlier daemon has stored. Empty: they have all of it."""
        return self._file.missing if self.was_read.is_set() else self.trouble

    async def read(self, table: str) -> dict[str, bytes]:
        return dict(self._tables.get(table, {}))

    async def write(self, changes: Mapping[str, Mapping[str, bytes | None]]) -> None:
        """Make the changes, and return at once. They become durable as soon as the disk allows."""
        if changes:
            self._apply(changes)
            merge(self._pending, changes)
            self._changed.set()

    async def commit(self, changes: Changes) -> None:
        """Make the changes, and return when they are durable. Raises NotStored, and then nothing has changed."""
        # If the caller is cancelled, memory must still follow the file.
        if trouble := await asyncio.shield(self._flush(changes)):
            raise NotStored(trouble)

    async def write_for_ever(self) -> None:
        while True:
            self._changed.clear()
            trouble = await asyncio.shield(self._flush({}))
            self.was_tried.set()
            await (asyncio.sleep(RETRY_S) if trouble else self._changed.wait())

    async def close(self) -> None:
        """Write what is left. A folder without records is removed."""
        with contextlib.suppress(OSError):  # TimeoutError is one
            async with aio.timeout(CLOSE_S):
                is_written = not ((self._pending or self._writing.locked()) and await self._flush({}))
                if is_written and self._is_open and not self._tables:
                    await self._lane.run(self._file.remove)
                await self._lane.run(self._file.close)
        self._lane.close()

    async def _flush(self, changes: Changes) -> str:
        """Write the pending changes and these. Return why that has failed. Empty: it has not."""
        async with self._writing:
            batch: Changes = {}
            try:
                if not self._is_open:
                    self._adopt(await self._run(partial(self._file.open, is_known=self.was_read.is_set())))
                batch, self._pending = self._pending, {}
                whole = {table: dict(records) for table, records in batch.items()}
                merge(whole, changes)
                await self._run(partial(self._file.commit, whole))
            except OSError as error:
                merge(batch, self._pending)
                # The file may have the changes although it has failed.
                for table, records in changes.items() if self._is_open else ():
                    merge(batch, {table: {name: self._tables.get(table, {}).get(name) for name in records}})
                self._pending, self._is_open = batch, False
                self._changed.set()
                verb = "read" if isinstance(error, Unreadable) and not self.was_read.is_set() else "written"
                self._report(f"the state folder {self.folder} cannot be {verb}: {error.strerror or error}")
                return self.trouble
            self._apply(changes)
            self._report("")
            return ""

    def _adopt(self, stored: Changes | None) -> None:
        """Note the content of the file. After the first time, memory is right: the file may have been removed or
        replaced. None: it is the same file, so the pending changes suffice."""
        self._is_open = True
        if stored is None:
            return
        if not self.was_read.is_set():
            if self._file.missing:
                log.warning("%s", self._file.missing)
            self._apply(stored)
            self._apply(self._pending)
            self.was_read.set()
        self._pending = {}
        for table in stored.keys() | self._tables.keys():
            old, new = stored.get(table, {}), self._tables.get(table, {})
            if changes := {name: new.get(name) for name in old.keys() | new.keys() if old.get(name) != new.get(name)}:
                self._pending[table] = changes

    async def _run(self, call: Callable[[], T]) -> T:
        hanging = asyncio.get_running_loop().call_later(HANG_S, self._note_hang)
        try:
            return await self._lane.run(call)
        finally:
            hanging.cancel()
            self.hangs = False

    def _note_hang(self) -> None:
        self.hangs = True
        self._report(f"the state folder {self.folder} does not respond")

    def _report(self, trouble: str) -> None:
        if trouble and trouble != self.trouble:
            log.warning("%s. Jobs run and restart, but writes to their stores and to cordons fail", trouble)
        elif self.trouble and not trouble:
            log.warning("the state folder %s can be written again", self.folder)
        self.trouble = trouble


class LocalStores(FolderStores):
    """The stores of all jobs, or the cordons. A write is durable when it returns, or raises NotStored."""

    def __init__(self, tables: LocalTables, name: str) -> None:
        super().__init__(tables, name)
        self._local = tables

    async def load(self, job_uid: JobUid) -> dict[str, bytes]:
        if not self._local.was_tried.is_set():
            raise StillLearning(f"this daemon is still reading its state folder {self._local.folder}")
        return await super().load(job_uid)

    async def write(self, job_uid: JobUid, records: Mapping[str, bytes | None]) -> None:
        await self._local.commit({self._prefix + job_uid: dict(records)})

    def no_space(self) -> str:
        return self._local.trouble if self._local.hangs else ""
