"""A folder as the arbiter: the daemon that holds the baton leads (backends/baton.py)."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
from collections.abc import AsyncIterator, Callable
from dataclasses import replace

from rendezvousd.backends.baton import ENDED, FREE, MARGIN, Baton
from rendezvousd.backends.folder import FolderBackend, FolderStores
from rendezvousd.backends.folder_files import Files, Lane
from rendezvousd.backends.folder_state import Tables
from rendezvousd.backends.folder_sweep import sweep
from rendezvousd.common import aio, folder_repair, folder_tree
from rendezvousd.common.clock import boottime
from rendezvousd.common.hints import Hint
from rendezvousd.config.load import Config, ConfigError
from rendezvousd.core.errors import NotLeader
from rendezvousd.leader.arbiter import Storage
from rendezvousd.leader.election import CAMPAIGN_S, first_error

log = logging.getLogger(__name__)

RENEWALS = 5  # in one time to live
LOOK_S = 0.1  # between two looks of a candidate
RETRY_S = 0.5
RESIGN_S = 1.0  # it only spares the next daemon a wait
HANG_S = 3.0  # a call that takes longer is reported
REFRESH_S = 5.0  # between two touches of the files; it costs less than the renewals
ENDED_TABLE = "ended"


class FolderArbiter:
    """See Arbiter."""

    overlap_s = 0.0

    def __init__(self, files: Files, tree_id: str, ttl_s: float, clock: Callable[[], float] = boottime) -> None:
        self._files, self._clock = files, clock
        self._baton = Baton(files, ttl_s, clock)
        self._tables: Tables | None = None
        self._leader = self._trouble = ""
        self.daemon_id, self.ttl_s = f"folder-{tree_id}", ttl_s
        self.takeover_s = MARGIN * ttl_s + CAMPAIGN_S

    @classmethod
    async def open(cls, config: Config, waits: Callable[[str], None]) -> FolderArbiter:
        """Return a candidate in the configured folder. `waits` is called if it hangs. Raises ConfigError."""
        folder = os.path.abspath(config.folder)  # noqa: ASYNC240
        tree = folder_tree.tree_of(folder, config.only_job)

        def prepare() -> tuple[str, float]:
            ttl_s = config.folder_ttl_s or folder_tree.default_ttl_s(folder)
            if config.moves:  # its launcher has made the tree, and a new one would have lost the job
                return folder_tree.identity(tree), ttl_s
            folder_tree.prepare(folder, shared=False, vouch="" if config.trust_folder else "--trust-folder")
            if added := folder_repair.complete(tree, ttl_s):
                log.warning("%s", folder_repair.describe(tree, added))
            return folder_tree.found(tree), ttl_s

        with contextlib.closing(Lane()) as lane:
            preparing = asyncio.ensure_future(lane.run(prepare))
            try:
                if not (await asyncio.wait([preparing], timeout=HANG_S))[0]:
                    log.warning("%s", folder_tree.hangs(folder))
                    waits(folder_tree.hangs(folder))
                tree_id, ttl_s = await preparing
            except folder_tree.FolderError as error:
                raise ConfigError(str(error)) from None
            finally:
                preparing.cancel()
        return cls(Files(tree), tree_id, ttl_s)

    @contextlib.asynccontextmanager
    async def term(self) -> AsyncIterator[Storage]:
        await self._win()
        log.info("leads now")
        tables = self._tables = Tables(self._files, self._baton)
        storage = _FolderStorage(self._files, self._baton, tables)
        try:
            async with aio.TaskGroup() as group:
                duties = [self._renew_for_ever(), self._expire(storage), storage.publish_for_ever(self.ttl_s)]
                duties += [tables.write_for_ever(), tables.clean_for_ever(), tables.repair_for_ever(self.ttl_s)]
                duties.append(self._refresh_for_ever())
                tasks = [group.create_task(duty) for duty in duties]
                try:
                    await tables.load()
                    yield storage
                finally:
                    storage.ended = storage.ended or "this term has ended"
                    for task in tasks:
                        task.cancel()
        except aio.BaseExceptionGroup as errors:
            _, bugs = errors.split((NotLeader, OSError))
            raise self._end(first_error(bugs or errors)) from None
        finally:
            self._tables = None
            await self._resign(storage)

    def _end(self, error: BaseException) -> BaseException:
        """Return the exception that ends a term because of this one."""
        if isinstance(error, FileNotFoundError):
            return NotLeader(f"another daemon has taken over in {self._files.tree}, or this folder was removed")
        if isinstance(error, OSError):
            self._trouble = folder_tree.describe(self._files.tree, error)
            return NotLeader(self._trouble)
        return error

    async def _win(self) -> None:
        if self._trouble:
            await asyncio.sleep(
                self.ttl_s
            )  # a state that cannot be read stays so, and another daemon may be better off
        while True:
            hanging = asyncio.get_running_loop().call_later(HANG_S, self._note, folder_tree.hangs(self._files.tree))
            try:
                if await self._baton.take():
                    self._leader = self._trouble = ""
                    return
                self._leader, self._trouble = (await self._files.hint()).address, ""
            except OSError as error:
                self._note(folder_tree.describe(self._files.tree, error))
            finally:
                hanging.cancel()
            await asyncio.sleep(RETRY_S if self._trouble else LOOK_S)

    def _note(self, trouble: str) -> None:
        if trouble != self._trouble:
            log.warning("%s. Workers train on", trouble)
        self._trouble = trouble

    async def _renew_for_ever(self) -> None:
        while True:
            due_in_s = self._baton.valid_until - self.ttl_s * (1 - 1 / RENEWALS) - self._clock()
            await (asyncio.sleep(due_in_s + 0.001) if due_in_s > 0 else self._baton.renew())

    async def _refresh_for_ever(self) -> None:
        """Keep cleaners of old files away. The baton is only renamed, and most other files are written once."""
        while True:
            await self._files.refresh()
            await asyncio.sleep(REFRESH_S)

    async def _expire(self, storage: _FolderStorage) -> None:
        """Raises NotLeader when the term has ended, also while a renewal hangs."""
        while True:
            await asyncio.sleep(self._baton.valid_until - self._clock() + 0.001)
            storage.check()

    async def _resign(self, storage: _FolderStorage) -> None:
        with contextlib.suppress(OSError):  # TimeoutError is one
            async with aio.timeout(RESIGN_S):
                await self._baton.resign(ENDED if storage.is_retired else FREE)
                if self._baton.name.ttl_s == 0:
                    await self._files.publish(storage.hint.vacated(self._baton.name.count))

    def leader(self) -> str:
        return self._leader

    def trouble(self) -> str:
        return self._trouble if self._tables is None else self._tables.trouble

    def revision(self) -> int:
        return self._baton.name.count

    async def close(self) -> None:
        self._files.close()


class _FolderStorage:
    def __init__(self, files: Files, baton: Baton, tables: Tables) -> None:
        self._files, self._baton, self._tables = files, baton, tables
        self.hint = Hint()
        self._hinted = asyncio.Event()
        self.backend = FolderBackend(tables, files.tree)
        self.ended = ""  # why the term has ended
        self.is_retired = False

    def check(self) -> None:
        if self.ended:
            raise NotLeader(self.ended)
        try:
            self._baton.check()
        except NotLeader as reason:
            self.ended = str(reason)  # a late renewal does not continue the term
            raise

    def stores(self, name: str) -> FolderStores:
        return FolderStores(self._tables, name)

    async def publish(self, hint: Hint) -> None:
        self.hint = hint
        self._hinted.set()

    async def publish_for_ever(self, interval_s: float) -> None:
        """Write the hint after each change. Repeat it with a new beat, which shows clients that this daemon lives."""
        await self._hinted.wait()
        while True:
            self._hinted.clear()
            pause_s = interval_s
            try:
                await self._files.publish(replace(self.hint, beat=self._baton.name.count))
            except OSError:
                pause_s = RETRY_S  # writes of the state report it
            with contextlib.suppress(TimeoutError):
                await aio.wait_for(self._hinted.wait(), pause_s)

    async def take_calls(self) -> list[str]:
        try:
            return await self._files.take_calls()
        except OSError:
            return []  # nodes call again

    async def retire(self, outcome: bytes, kept_s: float) -> None:
        await self._tables.replace_all({ENDED_TABLE: {"outcome": outcome or None}})
        self.is_retired = True
        await self._tables.clean()
        await self._files.beside(sweep)

    async def outcome(self) -> tuple[bytes, float] | None:
        found = (await self._tables.read(ENDED_TABLE)).get("outcome")
        return None if found is None else (found, self._baton.vacant_s)

    async def drop_outcome(self) -> None:
        await self._tables.write(self._tables.removal(ENDED_TABLE))
