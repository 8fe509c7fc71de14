"""Keeps the accounts of ended jobs in the backend, so that the next daemon has them. Jobs never wait for this.

    <prefix>/accounts/<job uid>/<version>    the account in MessagePack

A daemon neither reads nor removes an account with another version.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import zlib
from collections.abc import AsyncIterator, Awaitable

from msgspec.structs import replace

from rendezvousd.backends.base import DurableStores
from rendezvousd.backends.etcd_errors import EtcdError
from rendezvousd.common import aio
from rendezvousd.common.accounts import VERSION, Account, Accounts, decode, encode
from rendezvousd.common.model import JobUid
from rendezvousd.core.errors import NotLeader

log = logging.getLogger(__name__)

LOAD_S = 0.3  # that a term waits for the accounts; they may arrive later
EXPIRY_S = 60.0  # between two looks for expired accounts, and two attempts after a fault
END_S = 0.5  # for the last changes when a term ends


class KeptAccounts:
    """Belongs to one term."""

    def __init__(self, accounts: Accounts, stores: DurableStores) -> None:
        self._accounts = accounts
        self._stores = stores
        self._stored: dict[str, Account] = {}  # by job uid
        self._loaded = asyncio.Event()
        self._changed = asyncio.Event()

    @contextlib.asynccontextmanager
    async def kept(self) -> AsyncIterator[None]:
        """Load the accounts, and write their changes in this scope."""
        self._accounts.on_change = self._changed.set
        task = asyncio.create_task(self._keep())
        try:
            with contextlib.suppress(TimeoutError):
                await aio.wait_for(self._loaded.wait(), LOAD_S)
            yield
        finally:
            task.cancel()
            await asyncio.wait([task])
            with contextlib.suppress(TimeoutError, NotLeader):
                await aio.wait_for(self._write_changes(), END_S)

    async def _keep(self) -> None:
        while True:
            self._changed.clear()
            try:
                if not self._loaded.is_set():
                    await self._load()
                await self._write_changes()
            except NotLeader:
                return
            except Exception:
                log.exception("the accounts of ended jobs are not stored")
            with contextlib.suppress(TimeoutError):
                await aio.wait_for(self._changed.wait(), EXPIRY_S)

    async def _load(self) -> None:
        for job_uid, records in (await self._stores.load_all()).items():
            try:
                if VERSION in records:
                    self._stored[job_uid] = decode(records[VERSION])
            except ValueError as error:
                log.warning("the account of job %s cannot be read: %s", job_uid, error)
        self._accounts.restore(self._stored.values())
        self._loaded.set()

    async def _write_changes(self) -> None:
        wanted = {account.job_uid: account for account in self._accounts.latest()}
        for job_uid, account in wanted.items():
            if self._stored.get(job_uid) is not account:
                await _attempt(self._stores.write(JobUid(job_uid), {VERSION: self._encode(account)}))
                self._stored[job_uid] = account
        for job_uid in self._stored.keys() - wanted.keys():
            await _attempt(self._stores.drop(JobUid(job_uid)))
            del self._stored[job_uid]

    def _encode(self, account: Account) -> bytes:
        """Return the record. If it is too large for one write, it lacks the tracebacks of the single rounds."""
        fits = account.size <= self._stores.bytes_max
        return encode(account if fits else replace(account, causes=zlib.compress(b"{}")))


async def _attempt(write: Awaitable[None]) -> None:
    """An account that etcd refuses must not keep the others out. Raises NotLeader."""
    try:
        await write
    except EtcdError as error:
        log.warning("the account of an ended job is not stored or removed: %s", error)
