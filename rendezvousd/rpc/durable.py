"""Makes a namespace durable: no caller receives a change before it is written.

If the backend refuses a change, its caller gets an error with the reason. The namespace in memory then differs from
what is written. So it ends, and the next call loads it again.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping

from rendezvousd.common import aio
from rendezvousd.core.errors import LimitExceeded, NotStored, Refusal, StillLearning
from rendezvousd.core.store.kv import shown
from rendezvousd.core.store.kv_journal import Batch, Journal
from rendezvousd.rpc.waiters import Waiters

log = logging.getLogger(__name__)

SPACE_LOOK_S = 0.5  # how often a caller that waits for a write checks whether the backend is full


class Durable:
    """Writes a journal in batches. Changes that arrive during a write go into the next batch."""

    def __init__(
        self,
        journal: Journal,
        write: Callable[[Mapping[str, bytes | None]], Awaitable[None]],
        *,
        records_max: int,
        bytes_max: int,
        refused: Callable[[bool], None] = lambda _is_explained: None,
        check_space: Callable[[], None] = lambda: None,
    ) -> None:
        """`refused` is called when the backend refuses changes, and the namespace has ended. Its argument is
        False if smaller batches may help. `check_space` raises a Refusal for waiting callers if the backend is full."""
        self._check_space = check_space
        self._journal = journal
        self._write = write
        self._records_max = records_max
        self._bytes_max = bytes_max
        self._written = journal.number
        self._writing: asyncio.Task[None] | None = None
        self._waiters = Waiters()
        self._on_refused = refused
        self._culprits = range(0)  # the numbers of the refused changes
        self._why: Refusal = LimitExceeded()

    @property
    def number(self) -> int:
        """The number of changes so far."""
        return self._journal.number

    async def settled(self, since: int | None = None) -> None:
        """Return when all changes so far are durable. Raises the reason if they cannot be. The caller made the changes
        after number `since`. None: it made none."""
        number = self._journal.number
        while self._written < number:
            if self._writing is None:  # a separate task, because callers may cancel
                self._writing = asyncio.create_task(self._write_batch())
            try:
                await aio.wait_for(self._waiters.wait(""), SPACE_LOOK_S)
            except TimeoutError:
                self._check_space()
            except StillLearning:
                if since is not None and max(since + 1, self._culprits.start) < min(number + 1, self._culprits.stop):
                    raise type(self._why)(*self._why.args) from None
                raise

    def end(self, why: Refusal) -> None:
        """Refuse all waiting callers. A write in progress continues."""
        self._waiters.end(why)

    async def idle(self) -> None:
        """Return when no write is in progress. After `end`, none follows."""
        if self._writing is not None:
            await asyncio.wait([self._writing])

    def cancel(self) -> None:
        """Cancel the write in progress."""
        if self._writing is not None:
            self._writing.cancel()

    async def _write_batch(self) -> None:
        batch = self._journal.take(records_max=self._records_max, bytes_max=self._bytes_max)
        try:
            await self._write(batch.records)
        except NotStored as refusal:
            self._culprits, self._why = range(self._written + 1, batch.end + 1), refusal
            self._load_again(is_explained=True)
        except Refusal as refusal:
            self._waiters.end(refusal)  # the namespace has ended, because it differs from what is written
        except Exception as error:  # noqa: BLE001 -- it is logged there
            self._refuse(batch, error)
        else:
            self._written = batch.end
            self._writing = None
            self._waiters.wake("")

    def _refuse(self, batch: Batch, error: Exception) -> None:
        alone = batch.changes == 1
        names = ", ".join(map(shown, list(batch.records)[:3]))
        size = sum(len(data or b"") for data in batch.records.values())
        log.error("%d changes of a job's store cannot be written (%d bytes; %s): %s", batch.changes, size, names, error)
        if alone:
            self._culprits = range(batch.end, batch.end + 1)
            self._why = LimitExceeded(
                f"this cannot be stored ({size} bytes; {names}): {error}. Raise etcd's --max-request-bytes, or "
                "lower the daemons' --max-store-value-bytes"
            )
        self._load_again(is_explained=alone)

    def _load_again(self, *, is_explained: bool) -> None:
        self._waiters.end(
            StillLearning("a change in this job's store was refused, and the store is being loaded again")
        )
        self._on_refused(is_explained)
